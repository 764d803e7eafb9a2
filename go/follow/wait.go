package follow

import (
	"context"
	"time"
)

// Wait waits until the copy is in step. It fails if the copy has ended, or if ctx
// is done first. In that case, the error also wraps the copy's last fault.
//
// Even a copy that is in step gets a change a moment after the writer's call has
// returned. To read your own write, use [CopyOf.WaitFor].
func (c *CopyOf[V]) Wait(ctx context.Context) error {
	_, err := c.await(ctx, nil, func(s *state[V]) bool { return s.status.InStep() })
	return err
}

// WaitFor waits until the copy has all changes up to a revision, such as that in
// the header of the response to your write. The write needn't be in the copy's
// range. WaitFor fails as [CopyOf.Wait] does.
//
// If the range has not changed, WaitFor asks the server how far the copy has got.
// etcd doesn't always give a usable answer, and before 3.4.25 and 3.5.8 never.
// WaitFor then takes over a second, and makes etcd read the whole range.
func (c *CopyOf[V]) WaitFor(ctx context.Context, revision int64) error {
	_, err := c.await(ctx, time.After(firstLull), func(s *state[V]) bool {
		return s.isComplete && s.keys.revision >= revision
	})
	return err
}

// await returns the first state that it finds to be wanted. Once nudgeDue has
// fired, it keeps nudging the follower, at growing intervals.
func (c *CopyOf[V]) await(ctx context.Context, nudgeDue <-chan time.Time, isWanted func(*state[V]) bool) (*state[V], error) {
	for lull := firstLull; ; {
		s := c.state.Load()
		switch {
		case isWanted(s):
			return s, nil
		case s.status.Ended:
			return nil, s.status.Err
		case ctx.Err() != nil:
			return nil, withFault(ctx.Err(), s.status)
		}

		select {
		case <-s.replaced:
		case <-ctx.Done():
		case <-nudgeDue:
			s.nudges.send()
			lull = min(2*lull, longLull)
			nudgeDue = time.After(lull)
		}
	}
}

// nudges tell a follower that somebody waits for its next Synced, so that it finds
// out how far it has got. To the follower, a nudge is like a timer that has fired.
type nudges chan time.Time

// send never blocks, since one waiting nudge is as good as many.
func (n nudges) send() {
	select {
	case n <- time.Now():
	default:
	}
}
