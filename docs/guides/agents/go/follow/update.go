package follow

// A Position says how far a program has followed a range. Save it as it is, and pass it to [Client.Follow] at the next
// start.
//
// A position is as confidential as the keys and values of its range, so keep it out of logs, and its file private.
type Position string

// A Kind says what an [Update] means. After a crash, the updates since the saved position come again, so each must be
// safe to repeat.
type Kind string

const (
	// Put means that the key has this value. Apply it; the key isn't stale.
	Put Kind = "put"
	// Delete means that the key is gone. Remove it, if you have it.
	Delete Kind = "delete"
	// Gap means that changes were compacted, so only the last put or delete of each changed key follows.
	Gap Kind = "gap"
	// Reset means that all keys follow, because the deletes since the position can't be known. Mark all your keys as
	// stale, and save the position, which repeats the reset after a crash.
	Reset Kind = "reset"
	// Checkpoint has a position within a backlog. Saving it is optional, and shortens the backlog after a crash.
	Checkpoint Kind = "checkpoint"
	// Synced means that you are in step with the store. Remove the stale keys, and then save the position atomically.
	Synced Kind = "synced"
)

// An Update is one step towards the current state of a range. Its slices belong to the caller.
type Update struct {
	Kind Kind
	// Key is set for Put and Delete.
	Key []byte
	// Value is set for Put.
	Value []byte
	// Revision is that of the change for Put and Delete, the one reached for Synced, and the last one before a Gap.
	Revision int64
	// Position is set for Reset, Checkpoint and Synced.
	Position Position
	// Cause is set for Reset.
	Cause Cause
}

// A Cause says why a [Reset] was necessary.
type Cause string

const (
	// NoPosition means that the program has started without a position.
	NoPosition Cause = "no_position"
	// Compacted means that the position is older than the store's history.
	Compacted Cause = "compacted"
	// HistoryReset means that the store was restored or replaced, or went back in time.
	HistoryReset Cause = "history_reset"
	// TooLarge means that a reset starts again, because the changes since its interruption don't fit into a connection.
	TooLarge Cause = "too_large"
)
