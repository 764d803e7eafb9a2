package follow

import (
	"context"
	"errors"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

// These limits are guesses.
const (
	// smallRangeKeys is the number of keys up to which a range is always searched for
	// newer pairs. For that search, etcd loads all values of the range at once.
	smallRangeKeys = 10_000
	// replayPatience is the silence after which the check does without a replay,
	// since an old etcd gives no usable answer to a request for progress.
	replayPatience = 30 * time.Second
)

// unknownCount stands for the number of keys at a compacted revision.
const unknownCount = -1

// checkQuiet fails if the store shows a change of the range between the last
// change and the position. The program has no pair newer than newestPair.
func (f *follower) checkQuiet(ctx context.Context, newestPair int64, isStentor bool) error {
	last, until := f.position.last, f.position.revision
	// kine, which has no id, can't filter by revisions.
	if newestPair >= until || f.position.cluster == 0 {
		return nil
	}

	// If the position is compacted, the present still has the pairs that matter.
	// The others have changed since, so the program is going to get them anyway.
	keysAtPosition, err := f.countKeys(ctx, until)
	readable, keys := until, keysAtPosition
	if err == nil && keys == unknownCount {
		readable = 0
		keys, err = f.countKeys(ctx, readable)
	}
	if err != nil {
		return err
	}

	// A large range is replayed instead, unless its history is longer still.
	isSearched := !last.isQuietSince || keys <= max(smallRangeKeys, until-last.revision)
	if isSearched {
		if err := f.checkNoNewerPair(ctx, readable, newestPair); err != nil {
			return err
		}
	}

	for after := last.revision; last.isQuietSince && after < until; {
		// Without newer pairs, only a delete can change the number of keys.
		if isSearched && keysAtPosition != unknownCount {
			keysBefore, err := f.countKeys(ctx, after)
			if err != nil {
				return err
			}
			if keysBefore != unknownCount {
				return requireHistory(keysBefore == keysAtPosition)
			}
		}

		compacted, err := f.replay(ctx, after, isStentor)
		if err != nil || compacted <= after {
			return err
		}
		after = compacted
	}
	return nil
}

// countKeys counts the keys of the range at a revision, or at the present if that
// is 0.
func (f *follower) countKeys(ctx context.Context, revision int64) (int64, error) {
	request := f.position.keys.rangeRequest(revision)
	request.CountOnly = true

	response, err := f.read(ctx, request)
	if errors.Is(err, rpctypes.ErrCompacted) {
		return unknownCount, nil
	}
	return response.GetCount(), err
}

// checkNoNewerPair fails if the range has a pair at a revision that was written
// after newestPair, and up to the position.
func (f *follower) checkNoNewerPair(ctx context.Context, revision, newestPair int64) error {
	request := f.position.keys.rangeRequest(revision)
	request.MinModRevision, request.MaxModRevision = newestPair+1, f.position.revision
	request.KeysOnly, request.Limit = true, 1

	response, err := f.read(ctx, request)
	if errors.Is(err, rpctypes.ErrCompacted) {
		return nil
	}
	if err != nil || len(response.Kvs) == 0 {
		return err
	}
	// A server that ignores the filter must not cause a reset.
	written := response.Kvs[0].ModRevision
	return requireHistory(written <= newestPair || written > f.position.revision)
}

// replay fails if a watcher gets an event after a revision, and up to the
// position. If the server cancels the watcher, replay returns the compacted
// revision, and otherwise 0.
func (f *follower) replay(ctx context.Context, after int64, isStentor bool) (compacted int64, err error) {
	// An old etcd would accept a watcher at the compacted revision, although it has
	// lost that revision's deletes. So it is asked for one more revision.
	start := after
	if isStentor {
		start++
	}
	w, err := f.startWatcher(ctx, start)
	if err != nil {
		return 0, err
	}
	defer w.close()

	until := f.position.revision
	for reached := after; reached < until; {
		response, err := w.receiveOrProgress(ctx, replayPatience)
		if err == nil {
			err = f.checkResponse(response)
		}
		switch {
		case errors.Is(err, errLull):
			return 0, nil
		case errors.Is(err, rpctypes.ErrCompacted):
			return response.GetCompactRevision(), nil
		case err != nil:
			return 0, err
		}

		// The header of a response with events can be ahead of them.
		end := response.Header.GetRevision()
		for _, event := range response.Events {
			if event.Kv == nil {
				return 0, errNoKey
			}
			end = event.Kv.ModRevision
			if after < end && end <= until {
				return 0, errOtherHistory
			}
		}
		if part := gapPartOf(response); part != gapBegin && part != gapChanges {
			reached = end
		}
	}
	return 0, nil
}
