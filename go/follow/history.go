package follow

import (
	"context"
	"errors"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

var errOtherHistory = errors.New("the store has gone back in time")

// checkHistory fails if the store's history evidently differs from what the
// program has received. Otherwise it returns the store's present revision.
//
// A data directory that was rolled back keeps its cluster's id, and its revision
// may have passed the position again. Epochs show that. But etcd has none, and a
// machine that was rolled back with its memory continues its epoch, so the
// contents are compared too.
func (f *follower) checkHistory(ctx context.Context, isStentor bool) (present int64, err error) {
	last := f.position.last
	key := last.key
	if last.effect == unknown {
		key = []byte(f.position.keys.start)
	}

	now, header, err := f.readKey(ctx, key, 0)
	if err != nil {
		return 0, err
	}
	if present = header.GetRevision(); present < f.position.seen() {
		return 0, errOtherHistory
	}

	if err := f.checkEpoch(ctx, f.position.revision, f.position.epoch, header); err != nil {
		return 0, err
	}
	if f.position.epoch == 0 && f.position.revision != 0 {
		f.position.epoch = epochOf(header)
	}
	if last.effect == unknown {
		return present, nil
	}

	newestPair, err := f.findLastChange(ctx, now)
	if err != nil {
		return 0, err
	}
	return present, f.checkQuiet(ctx, newestPair, isStentor)
}

// checkEpoch fails if a revision that was seen in an epoch is no part of the
// history of the store that has sent a header. An unknown epoch proves nothing.
func (f *follower) checkEpoch(ctx context.Context, revision int64, epoch uint64, header *pb.ResponseHeader) error {
	if present := epochOf(header); epoch == 0 || present == 0 || present == epoch {
		return nil
	}

	var end int64
	err := f.insist(ctx, func(ctx context.Context) error {
		ends, header, err := askEpochs(ctx, f.client.ActiveConnection(), revision)
		// An older relay or a proxy may lack the call, and then nothing can tell.
		if status.Code(err) == codes.Unimplemented {
			end = revision
			return nil
		}
		if err != nil {
			return err
		}
		end = ends[epoch]
		return f.checkCluster(header)
	})
	if err != nil {
		return fmt.Errorf("read the store's epochs: %w", err)
	}
	return requireHistory(revision <= end)
}

// findLastChange fails if the store evidently lacks the last change, whose key has
// the pair now at present. Otherwise it returns a revision that no pair of the
// program is newer than.
func (f *follower) findLastChange(ctx context.Context, now *mvccpb.KeyValue) (newestPair int64, err error) {
	last, seen := f.position.last, f.position.seen()
	if now != nil && now.ModRevision <= seen {
		return now.ModRevision, requireHistory(last.isPutOf(now))
	}

	// The key is missing or has changed since, so look at its past. A deleted key
	// is also missing from a history in which it never existed.
	then, _, err := f.readKey(ctx, last.key, seen)
	if err == nil && then == nil && last.effect == deleted {
		if then, _, err = f.readKey(ctx, last.key, last.revision-1); err == nil {
			return last.revision, requireHistory(then != nil)
		}
	}
	switch {
	case errors.Is(err, rpctypes.ErrCompacted):
		if now == nil && last.effect == put {
			f.vanished = last.key
		}
		return last.revision, nil
	case err != nil:
		return 0, err
	case then == nil:
		return last.revision, requireHistory(last.effect == absent)
	default:
		return then.ModRevision, requireHistory(last.isPutOf(then))
	}
}

func requireHistory(fits bool) error {
	if !fits {
		return errOtherHistory
	}
	return nil
}

// readKey reads a key at a revision, or at the present if that is 0. The pair is
// nil if the key is missing.
func (f *follower) readKey(ctx context.Context, key []byte, revision int64) (kv *mvccpb.KeyValue, header *pb.ResponseHeader, err error) {
	response, err := f.read(ctx, &pb.RangeRequest{Key: key, Revision: revision})
	if err != nil {
		return nil, nil, err
	}
	if len(response.Kvs) > 0 {
		kv = response.Kvs[0]
	}
	return kv, response.Header, nil
}

// compareWithPresent returns the store's revision, and whether the range has the same
// pairs there as at the position. It does if it has as many, and none of them is newer.
func (f *follower) compareWithPresent(ctx context.Context) (present int64, isUnchanged bool, err error) {
	request := f.position.keys.rangeRequest(f.position.revision)
	request.CountOnly = true
	before, err := f.read(ctx, request)
	if err != nil {
		return 0, false, err
	}

	// The count of a response ignores the filter and the limit.
	request = f.position.keys.rangeRequest(0)
	request.MinModRevision, request.KeysOnly, request.Limit = f.position.revision+1, true, 1
	newer, err := f.read(ctx, request)
	if err != nil {
		return 0, false, err
	}
	return newer.Header.GetRevision(), newer.Count == before.Count && len(newer.Kvs) == 0, nil
}

// moveTo makes another cluster the follower's own if it continues the follower's
// etcd after a migration, and reports whether it does.
func (f *follower) moveTo(ctx context.Context, cluster uint64) bool {
	var from predecessor
	err := f.insist(ctx, func(ctx context.Context) (err error) {
		from, err = askPredecessor(ctx, f.client.ActiveConnection(), cluster)
		return err
	})
	if err != nil || from.cluster != f.position.cluster || from.revision < f.position.seen() {
		return false
	}

	// All etcds with default settings have the same id, so the history must fit too.
	position, vanished := f.position, f.vanished
	f.position.cluster, f.position.origin, f.position.epoch = cluster, cluster, 0
	if _, err := f.checkHistory(ctx, true); err != nil {
		f.position, f.vanished = position, vanished
		return false
	}
	f.listing = listing{cause: f.listing.cause}
	delete(f.neighbours, cluster)
	return true
}
