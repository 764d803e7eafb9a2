package follow

import "time"

// Status says whether a copy is up to date.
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

// Ready reports whether the copy is fit to serve from, as a readiness check asks:
// it has listed its keys, hasn't ended, and is in step or has been stale for at
// most grace. Without a grace period, an election in the store could take all
// instances of your program out of service at once.
//
// Values that can't be decoded don't count, for the same reason.
func (s Status) Ready(grace time.Duration) bool {
	return s.Revision != 0 && !s.Ended && (s.InStep() || time.Since(s.StaleSince) <= grace)
}
