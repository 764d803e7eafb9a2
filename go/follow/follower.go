package follow

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// These times are guesses.
const (
	firstPause   = 100 * time.Millisecond
	longestPause = 10 * time.Second
	// listJitter spreads out the lists of a fleet that one compaction has hit.
	listJitter = time.Second
	// refusalLimit is how long a refusal must last to end the loop. One refusal
	// proves nothing, since it may come from a stray endpoint while the loop's own
	// members restart.
	refusalLimit = time.Minute
	// maxDoublings limits how far a time limit grows while there is no progress.
	maxDoublings = 4
)

var (
	// errStopped means that the program has left its loop.
	errStopped = errors.New("the loop has ended")

	errUnfinishedReset = errors.New("an earlier reset was interrupted")
)

// A follower is one loop over a range. It runs in the goroutine of that loop,
// and makes one attempt after another to list the keys and to watch them.
type follower struct {
	client *clientv3.Client
	logger *slog.Logger
	yield  func(Update, error) bool
	nudges nudges

	acceptsReplacedCluster bool
	// The follower has the keys of the store. Only emit removes the namespace.
	namespace namespace

	position   position
	listing    listing
	trouble    trouble
	neighbours neighbours

	// staleSince is zero while the program is in step.
	staleSince time.Time
	// syncAt is the revision at which the next Synced is due.
	syncAt int64
	// vanished is a key whose delete must arrive before the next Synced, or else
	// the store has another history.
	vanished []byte
}

// A trouble is what has gone wrong since the last progress.
type trouble struct {
	failures     int
	timeouts     int
	silences     int
	refusedSince time.Time
	// isAlone gives the next watcher a stream of its own.
	isAlone bool
}

func newFollower(client *clientv3.Client, keys keyRange, s settings, yield func(Update, error) bool) (*follower, error) {
	if client.ActiveConnection() == nil {
		return nil, fmt.Errorf("follow: %w, and has no connection. Pass a client from clientv3.New", ErrWrappedClient)
	}
	if isWrapped(client) && !s.hasNamespace {
		return nil, fmt.Errorf("follow: %w. Pass follow.Namespace with the prefix that its KV and Watcher "+
			"add to keys, or with the empty string if they add none", ErrWrappedClient)
	}
	if keys.isEmpty() {
		return nil, fmt.Errorf("follow %q: %w", keys.start, ErrEmptyRange)
	}
	keys = s.namespace.inStore(keys)
	position, err := parsePosition(s.position, keys)
	if err != nil {
		return nil, fmt.Errorf("follow %q: %w", keys.start, err)
	}

	f := &follower{
		client:                 client,
		logger:                 cmp.Or(s.logger, slog.Default()).With("key", keys.start),
		yield:                  yield,
		nudges:                 make(nudges, 1),
		acceptsReplacedCluster: s.acceptsReplacedCluster,
		namespace:              s.namespace,
		position:               position,
		neighbours:             neighbours{},
		staleSince:             time.Now(),
	}
	if s.position != "" {
		f.listing.cause = errUnfinishedReset
	}
	return f, nil
}

// run delivers updates until the loop ends, and returns why it has ended.
func (f *follower) run(parent context.Context) error {
	ctx, cancel := context.WithCancel(clientv3.WithRequireLeader(parent))
	defer cancel()
	defer context.AfterFunc(f.client.Ctx(), cancel)()

	for {
		err := f.attempt(ctx)
		if err != errStopped && ctx.Err() == nil && f.client.Ctx().Err() == nil {
			err = f.prepareRetry(ctx, err)
		}

		switch {
		case err == errStopped:
			return err
		case parent.Err() != nil:
			return parent.Err()
		case f.client.Ctx().Err() != nil:
			return fmt.Errorf("follow %q: %w", f.position.keys.start, ErrClientClosed)
		case err != nil:
			return fmt.Errorf("follow %q: %w", f.position.keys.start, err)
		}
	}
}

// attempt delivers updates until something fails.
func (f *follower) attempt(ctx context.Context) error {
	if f.position.revision == 0 {
		if err := f.list(ctx); err != nil {
			return err
		}
	}
	return f.watch(ctx)
}

// prepareRetry prepares the next attempt after a failure, and waits until that
// is due. It returns an error if there is to be no further attempt.
func (f *follower) prepareRetry(ctx context.Context, cause error) error {
	if other := (otherClusterError{}); errors.As(cause, &other) && f.moveTo(ctx, other.found) {
		f.logger.Info("follow: continuing in the cluster that was migrated from etcd")
		return nil
	}

	// No watcher can get past a response that is too large even for its own stream.
	isStuck := isTooLarge(cause) && f.trouble.isAlone && f.position.revision != 0
	needsList := isStuck || errors.Is(cause, rpctypes.ErrCompacted) || errors.Is(cause, errOtherHistory)
	f.trouble.add(cause)
	if since := f.trouble.refusedSince; !since.IsZero() && time.Since(since) >= refusalLimit {
		if !f.acceptSuccessor(cause) {
			return f.withAdvice(cause)
		}
		needsList = true
	}

	pause := f.trouble.pause()
	if needsList {
		f.position = position{cluster: f.position.cluster, origin: f.position.origin, keys: f.position.keys}
		f.listing = listing{cause: cause}
		f.vanished = nil
		pause += rand.N(listJitter)
	}

	if f.isInStep() {
		f.staleSince = time.Now()
		if silence := (silenceError{}); errors.As(cause, &silence) {
			f.staleSince = silence.since
		}
	}
	f.logger.Warn("follow: interrupted, and trying again", "error", cause, "pause", pause.Round(time.Millisecond))
	if err := f.emit(ctx, Interrupted{Since: f.staleSince, Cause: cause}); err != nil {
		return err
	}

	select {
	case <-time.After(pause):
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// acceptSuccessor makes the cluster that has replaced the follower's its own, if
// the program allows that, and reports whether it has.
func (f *follower) acceptSuccessor(refusal error) bool {
	// A refused login may come from the follower's own cluster.
	successor := f.neighbours.successor()
	if !f.acceptsReplacedCluster || isLoginRefusal(refusal) || successor == 0 {
		return false
	}

	f.logger.Warn("follow: the cluster no longer serves, so its successor's keys follow",
		"cluster", fmt.Sprintf("%x", f.position.cluster), "successor", fmt.Sprintf("%x", successor))
	f.position.cluster, f.position.origin = successor, successor
	f.trouble = trouble{failures: 1}
	delete(f.neighbours, successor)
	return true
}

func (f *follower) isInStep() bool {
	return f.staleSince.IsZero()
}

// emit runs the body of the program's loop.
func (f *follower) emit(ctx context.Context, update Update) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	f.namespace.strip(update)
	if !f.yield(update, nil) {
		return errStopped
	}
	return nil
}

// snapshot returns the position for an update, which the program may keep.
func (f *follower) snapshot() *position {
	position := f.position
	return &position
}

// add records a failure.
func (t *trouble) add(err error) {
	t.failures++
	if errors.Is(err, errTimeout) {
		t.timeouts++
	}
	if errors.Is(err, errSilent) {
		t.silences++
	}

	// A stream that is silent twice may be busy with a huge response. Only a
	// stream of its own shows whose response that is, and can wait longer for it.
	t.isAlone = errors.Is(err, errBehind) || isTooLarge(err) || t.silences >= 2

	if !isRefusal(err) {
		t.refusedSince = time.Time{}
	} else if t.refusedSince.IsZero() {
		t.refusedSince = time.Now()
	}
}

// pause returns a random time to wait before the next attempt.
func (t *trouble) pause() time.Duration {
	longest := min(firstPause<<min(t.failures-1, 16), longestPause)
	return longest/2 + rand.N(longest/2)
}

// doubled lengthens a time limit that has run out n times. Otherwise a slow
// server would get the same request for ever.
func doubled(limit time.Duration, n int) time.Duration {
	return limit << min(max(n, 0), maxDoublings)
}

// isRefusal reports whether an error can only pass if the program gets other
// settings. A missing permission is no such error, since an operator grants
// that in the store.
func isRefusal(err error) bool {
	if errors.Is(err, rpctypes.ErrPermissionDenied) {
		return false
	}
	return errors.Is(err, ErrOtherCluster) || isLoginRefusal(err)
}

func isLoginRefusal(err error) bool {
	return errors.Is(err, rpctypes.ErrAuthFailed) || errors.Is(err, rpctypes.ErrInvalidAuthToken) ||
		errors.Is(err, rpctypes.ErrUserEmpty)
}

func (f *follower) withAdvice(refusal error) error {
	const checkLogin = "Check the client's user and password, token or certificate"
	switch {
	case !errors.Is(refusal, ErrOtherCluster):
		return fmt.Errorf("%w. %s", refusal, checkLogin)
	case isLoginRefusal(refusal):
		return fmt.Errorf("%w. %s, and its endpoints", refusal, checkLogin)
	case f.acceptsReplacedCluster:
		return fmt.Errorf("%w. That cluster has served beside yours or beside another one, so it may be a copy. "+
			"Remove the endpoints of all clusters but one, and start the program again", refusal)
	default:
		return fmt.Errorf("%w. Check the endpoints. If that cluster is meant to replace yours, as after a restore "+
			"from a backup, start a new loop or copy without follow.Resume. With the option "+
			"follow.AcceptReplacedCluster, a program moves there by itself", refusal)
	}
}

// isTooLarge reports whether a message has exceeded a limit of gRPC. Its code
// alone would also match a server that is merely busy.
func isTooLarge(err error) bool {
	return strings.Contains(err.Error(), "message larger than max")
}
