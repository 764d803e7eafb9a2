package follow

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"maps"
	"slices"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
)

// A Copy has the keys of a range in memory, and keeps them up to date. It moves
// from one revision to another atomically, so it never shows half of a
// transaction or of a list.
//
// During an outage, and after it has ended, a copy keeps its last keys. Use
// [Copy.Status] to find out whether they are current.
//
// A Copy is safe for concurrent use. Its pairs are shared, so don't modify them.
type Copy struct {
	mu    sync.RWMutex
	pairs map[string]*mvccpb.KeyValue
	// sorted returns the pairs in the order of their keys. It sorts them when it is
	// first called, for which the caller holds the mutex.
	sorted  func() []*mvccpb.KeyValue
	status  Status
	changed chan struct{}
}

// Status says whether a [Copy] is up to date.
type Status struct {
	// Revision is the revision whose keys the copy has. It is 0 until the keys
	// have first been listed.
	Revision int64
	// StaleSince is when the copy was last known to be in step, or else when it
	// was created. It is zero while the copy is in step.
	StaleSince time.Time
	// Err is the last fault. It is nil while the copy is in step.
	Err error
	// Ended is true if the copy has stopped following for good, because of Err.
	Ended bool
}

// InStep reports whether the copy has caught up, and gets changes as they happen.
func (s Status) InStep() bool { return s.StaleSince.IsZero() }

// NewCopy returns a copy that applies the updates of [Prefix], [Key] or [Range]
// in a goroutine of its own. To end it, cancel the context of the updates. A copy
// needs all keys, so the updates must not use [Resume]. Unless they use
// [AcceptReplacedCluster], the copy ends if its cluster is restored from a backup.
//
// The copy is empty at first. Call [Copy.Wait] before you read it.
func NewCopy(updates iter.Seq2[Update, error]) *Copy {
	c := &Copy{status: Status{StaleSince: time.Now()}, changed: make(chan struct{})}
	c.forgetOrder()
	go func() {
		err := c.apply(updates)
		// The error of a context doesn't say why the copy wasn't in step.
		isDone := errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded)
		if fault := c.Status().Err; isDone && fault != nil {
			err = fmt.Errorf("%w: %w", err, fault)
		}
		c.setStale(time.Now(), err, true)
	}()
	return c
}

// Get returns the pair with this key, and whether the copy has it. The key is the
// whole key, with the prefix.
func (c *Copy) Get(key string) (*mvccpb.KeyValue, bool) {
	c.mu.RLock()
	defer c.mu.RUnlock()
	kv, ok := c.pairs[key]
	return kv, ok
}

// All iterates over the keys and their pairs, in the order of the keys. A loop
// sees the revision at which it began, and doesn't hold up the copy.
func (c *Copy) All() iter.Seq2[string, *mvccpb.KeyValue] {
	return func(yield func(string, *mvccpb.KeyValue) bool) {
		c.mu.RLock()
		pairs := c.sorted()
		c.mu.RUnlock()

		for _, kv := range pairs {
			if !yield(string(kv.Key), kv) {
				return
			}
		}
	}
}

// Status returns whether the copy is up to date, for example for a health check.
func (c *Copy) Status() Status {
	c.mu.RLock()
	defer c.mu.RUnlock()
	return c.status
}

// Changed returns a channel that is closed when the keys next change, or when
// the status does in more than its revision. Get the channel before you read the
// copy, so that you miss no change.
func (c *Copy) Changed() <-chan struct{} {
	c.mu.RLock()
	defer c.mu.RUnlock()
	return c.changed
}

// Wait waits until the copy is in step. It fails if the copy has ended, or if ctx
// is done first. In that case, the error also wraps the copy's last fault.
//
// Even a copy that is in step gets a change a moment after the writer's call has
// returned. To read your own write, wait until [Status.Revision] has reached it.
func (c *Copy) Wait(ctx context.Context) error {
	for {
		changed, status := c.Changed(), c.Status()
		switch {
		case status.InStep():
			return nil
		case status.Ended:
			return status.Err
		case ctx.Err() != nil && status.Err != nil:
			return fmt.Errorf("%w: %w", ctx.Err(), status.Err)
		case ctx.Err() != nil:
			return ctx.Err()
		}

		select {
		case <-changed:
		case <-ctx.Done():
		}
	}
}

// apply applies updates until they end, and returns why they have ended.
func (c *Copy) apply(updates iter.Seq2[Update, error]) error {
	// pending has the changes since the last Synced, with nil for a delete.
	pending := map[string]*mvccpb.KeyValue{}
	isReset := false

	for update, err := range updates {
		if err != nil {
			return err
		}
		switch update := update.(type) {
		case Put:
			pending[string(update.Key)] = update.KeyValue
		case Delete:
			pending[string(update.Key)] = nil
		case Reset:
			clear(pending)
			isReset = true
		case Gap:
			c.setStale(time.Now(), c.Status().Err, false)
		case Interrupted:
			c.setStale(update.Since, update.Cause, false)
		case Synced:
			if !isReset && c.pairs == nil {
				return errors.New("follow: a copy needs all keys, so its updates must not use Resume")
			}
			c.commit(pending, isReset, update.Revision)
			pending, isReset = map[string]*mvccpb.KeyValue{}, false
		}
	}
	return errors.New("follow: the updates of the copy have ended")
}

// commit moves the copy to a revision. After a reset, the changes are all keys.
func (c *Copy) commit(changes map[string]*mvccpb.KeyValue, isReset bool, revision int64) {
	c.mu.Lock()
	defer c.mu.Unlock()

	if isReset {
		c.pairs = make(map[string]*mvccpb.KeyValue, len(changes))
	}
	for key, kv := range changes {
		if kv == nil {
			delete(c.pairs, key)
		} else {
			c.pairs[key] = kv
		}
	}

	if isReset || len(changes) > 0 || !c.status.InStep() {
		c.forgetOrder()
		c.announce()
	}
	c.status = Status{Revision: revision}
}

func (c *Copy) setStale(since time.Time, err error, ended bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.status.StaleSince = cmp.Or(c.status.StaleSince, since)
	c.status.Err, c.status.Ended = err, ended
	c.announce()
}

func (c *Copy) forgetOrder() {
	c.sorted = sync.OnceValue(func() []*mvccpb.KeyValue {
		return slices.SortedFunc(maps.Values(c.pairs), func(a, b *mvccpb.KeyValue) int {
			return bytes.Compare(a.Key, b.Key)
		})
	})
}

func (c *Copy) announce() {
	close(c.changed)
	c.changed = make(chan struct{})
}
