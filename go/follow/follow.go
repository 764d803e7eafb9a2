package follow

import (
	"context"
	"errors"
	"iter"
	"log/slog"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

var (
	// ErrOtherCluster means that the client's endpoints lead to another cluster
	// than the one that the keys came from, for example after a restore from a
	// backup. If that cluster is meant to replace yours, follow the range again
	// without [Resume]. To move there without an error, use [AcceptReplacedCluster].
	ErrOtherCluster = errors.New("another cluster has responded")

	// ErrInvalidPosition means that the text passed to [Resume] is damaged,
	// belongs to another range, or was saved by a newer version.
	ErrInvalidPosition = errors.New("invalid position")

	// ErrEmptyRange means that the range can't contain any key.
	ErrEmptyRange = errors.New("the range can't contain any key")

	// ErrWrappedClient means that the client's KV or Watcher was replaced, for
	// example with the package namespace, and that the option [Namespace] is missing.
	// This package uses the connection directly, so it would follow the wrong keys.
	// A client that has no connection gets this error even with the option.
	ErrWrappedClient = errors.New("the client is wrapped")

	// ErrClientClosed means that the client was closed.
	ErrClientClosed = errors.New("the client is closed")
)

// Prefix follows the keys that begin with prefix. The empty prefix stands for
// all keys.
//
// The updates begin with a [Reset] and the current keys, or with the changes
// since the position of [Resume]. Then comes [Synced], and after that every
// change as it happens. An error is always the last thing that a loop yields.
//
// Nothing happens until you range over the result, and each loop over it starts
// anew. A loop that has ended leaves no goroutine and no watcher behind.
func Prefix(ctx context.Context, client *clientv3.Client, prefix string, options ...Option) iter.Seq2[Update, error] {
	return Range(ctx, client, prefix, clientv3.GetPrefixRangeEnd(prefix), options...)
}

// Key is like [Prefix], but follows a single key.
func Key(ctx context.Context, client *clientv3.Client, key string, options ...Option) iter.Seq2[Update, error] {
	return updates(ctx, client, keyRange{start: key}, options)
}

// Range is like [Prefix], but follows the keys from start up to, but not
// including, end. If end is empty, the range has no upper bound.
func Range(ctx context.Context, client *clientv3.Client, start, end string, options ...Option) iter.Seq2[Update, error] {
	return updates(ctx, client, keyRange{max(start, lowestKey), max(end, noBound)}, options)
}

// An Option changes how a range is followed.
type Option func(*settings)

type settings struct {
	position               string
	logger                 *slog.Logger
	acceptsReplacedCluster bool
	namespace              namespace
	hasNamespace           bool
}

// Resume continues after a position that the program has saved from a [Synced],
// a [Checkpoint] or a [Reset]. The empty string stands for no position.
//
// Updates that the program had handled after it saved the position come again,
// so handling an update must be safe to repeat.
func Resume(position string) Option {
	return func(s *settings) { s.position = position }
}

// AcceptReplacedCluster lets a loop or a [Copy] move to a cluster that takes the
// place of its own, such as one that was restored from a backup. After a minute
// in which only that cluster has responded, it gets a [Reset] and that cluster's
// keys instead of [ErrOtherCluster].
//
// Any cluster is accepted, even an empty one. So if your own is down for a minute,
// a wrong endpoint can replace all your keys. The loop still ends with
// ErrOtherCluster if it has seen the other cluster serving beside its own, or if
// several clusters could be the successor.
func AcceptReplacedCluster() Option {
	return func(s *settings) { s.acceptsReplacedCluster = true }
}

// Logger sets the logger for faults, and for values that a copy can't decode. The
// default is [slog.Default].
func Logger(logger *slog.Logger) Option {
	return func(s *settings) { s.logger = logger }
}

func updates(ctx context.Context, client *clientv3.Client, keys keyRange, options []Option) iter.Seq2[Update, error] {
	var s settings
	for _, option := range options {
		option(&s)
	}

	return func(yield func(Update, error) bool) {
		f, err := newFollower(client, keys, s, yield)
		if err == nil {
			err = f.run(ctx)
		}
		if err != errStopped {
			yield(nil, err)
		}
	}
}

const (
	lowestKey = "\x00"
	noBound   = "\x00"
)

// A keyRange is a range as the protocol has it: end is empty for a single key,
// and noBound for all keys from start on.
type keyRange struct{ start, end string }

func (r keyRange) contains(key string) bool {
	if r.end == "" {
		return key == r.start
	}
	return key >= r.start && (r.end == noBound || key < r.end)
}

// rangeRequest returns a request for the keys at a revision, or at the present if
// that is 0.
func (r keyRange) rangeRequest(revision int64) *pb.RangeRequest {
	return &pb.RangeRequest{Key: []byte(r.start), RangeEnd: []byte(r.end), Revision: revision}
}

func (r keyRange) isEmpty() bool {
	return r.start == "" || !r.contains(r.start)
}
