package follow

import (
	"cmp"
	"context"
	"errors"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

// These sizes are guesses. Pages grow while they are small, because etcd counts
// all remaining keys for each page.
const (
	firstPageKeys  = 1000
	smallPageBytes = 2 << 20
)

// A listing is a list that is being read. It outlasts failed attempts, so that
// it needs no unbroken connection.
type listing struct {
	cause error
	// revision and epoch are those of the first page.
	revision int64
	epoch    uint64
	pairs    []*mvccpb.KeyValue
	pageKeys int64
}

// list delivers a reset. It first reads all keys, so that no compaction can
// overtake the list while a slow program handles them.
func (f *follower) list(ctx context.Context) error {
	for more := true; more; {
		var err error
		if more, err = f.readPage(ctx); err != nil {
			return err
		}
	}
	list := f.listing
	f.listing = listing{}

	if err := f.emit(ctx, Reset{Cause: list.cause, position: f.snapshot()}); err != nil {
		return err
	}
	for _, kv := range list.pairs {
		f.position.record(put, kv)
		if err := f.emit(ctx, Put{kv}); err != nil {
			return err
		}
	}

	f.position.finishList(list.revision, list.epoch)
	return f.emitSynced(ctx, list.revision)
}

// readPage adds a page to the listing, and reports whether more keys remain.
func (f *follower) readPage(ctx context.Context) (more bool, err error) {
	list, keys := &f.listing, f.position.keys
	if n := len(list.pairs); n > 0 {
		keys.start = string(list.pairs[n-1].Key) + lowestKey
	}
	list.pageKeys = cmp.Or(list.pageKeys, firstPageKeys)

	page, err := f.read(ctx, &pb.RangeRequest{
		Key:      []byte(keys.start),
		RangeEnd: []byte(keys.end),
		Revision: list.revision,
		Limit:    list.pageKeys,
	})
	if errors.Is(err, rpctypes.ErrFutureRev) {
		return false, errOtherHistory
	}
	if err != nil {
		list.pageKeys = max(list.pageKeys/4, 1)
		return false, err
	}

	if list.revision == 0 {
		list.revision, list.epoch = page.Header.GetRevision(), epochOf(page.Header)
	} else if err := f.checkEpoch(ctx, list.revision, list.epoch, page.Header); err != nil {
		return false, err
	}
	list.pairs = append(list.pairs, page.Kvs...)
	// The next page may be as slow as this one, so the time limit stays.
	f.trouble.failures, f.trouble.refusedSince = 0, time.Time{}

	bytes := 0
	for _, kv := range page.Kvs {
		bytes += sizeOf(kv)
	}
	if bytes < smallPageBytes {
		list.pageKeys *= 2
	}
	return page.More, nil
}

// sizeOf estimates the bytes that a pair takes in memory.
func sizeOf(kv *mvccpb.KeyValue) int {
	const overhead = 128
	if kv == nil {
		return overhead
	}
	return len(kv.Key) + len(kv.Value) + overhead
}
