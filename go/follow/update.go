package follow

import (
	"log/slog"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
)

// An Update is a [Put], [Delete], [Reset] or [Synced], which a program has to
// handle, or a [Gap], [Checkpoint] or [Interrupted], which it may ignore.
type Update interface{ isUpdate() }

// Put says that a key has this value. The program may keep the pair, but must
// not overwrite the bytes of its key or value.
type Put struct{ *mvccpb.KeyValue }

// Delete says that a key is gone. Only Key and ModRevision are set. After a gap
// or a crash, the program may not have the key.
type Delete struct{ *mvccpb.KeyValue }

// Reset says that a [Put] for each existing key follows, because it can't be
// known which deletes the program has missed. Mark all your keys as stale, and
// at the next [Synced] remove those that weren't put again.
type Reset struct {
	// Cause says why changes were missed. It is nil at a start without a
	// position. It matches rpctypes.ErrCompacted after a compaction, and
	// [ErrOtherCluster] if a replaced cluster was accepted.
	Cause error

	position *position
}

// Position returns a position that resumes with another reset. Save it before
// you apply the keys, so that the reset is repeated after a crash.
func (r Reset) Position() string { return r.position.text() }

// Synced says that the updates so far add up to exactly the keys that the range
// had at a revision.
//
// It first comes when the program has caught up, and again after each
// interruption. In between, it follows each batch of changes, and never splits a
// transaction. It also comes now and then while only other ranges change.
type Synced struct {
	Revision int64

	position *position
	// A copy has nothing but the updates, so they bring it these of the follower.
	logger *slog.Logger
	nudges nudges
}

// Position returns the text to pass to [Resume] at the next start. Save it
// atomically, after you have applied the earlier updates.
//
// A position contains a key of the range and a hash of its value. Keep it as
// private as the keys and values, and out of logs.
func (s Synced) Position() string { return s.position.text() }

// Gap says that changes were compacted before the program received them. For
// each key that has changed, only its last put or delete follows, in any order.
// Only Stentor can do that. With etcd, the program gets a [Reset] instead.
type Gap struct {
	// After is the revision up to which no change was missed.
	After int64
}

// Checkpoint says that a part of a backlog has been delivered, but that the
// program hasn't caught up yet.
type Checkpoint struct {
	Revision int64

	position *position
}

// Position is like [Synced.Position]. If you save it, you needn't start the
// backlog again after a crash.
func (c Checkpoint) Position() string { return c.position.text() }

// Interrupted says that the program's keys may be out of date until the next
// [Synced]. It comes after each failed attempt, and the loop goes on.
type Interrupted struct {
	// Since is when the program was last known to be in step, or else when the
	// loop began.
	Since time.Time
	// Cause is why the attempt has failed.
	Cause error
}

func (Put) isUpdate()         {}
func (Delete) isUpdate()      {}
func (Reset) isUpdate()       {}
func (Synced) isUpdate()      {}
func (Gap) isUpdate()         {}
func (Checkpoint) isUpdate()  {}
func (Interrupted) isUpdate() {}
