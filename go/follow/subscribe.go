package follow

import (
	"context"
	"iter"
	"slices"
)

// Changes says how a copy has changed between two revisions.
type Changes[V any] struct {
	// Keys has the keys that were put or deleted, in order. Those that After lacks
	// were deleted, and those that Before lacks are new.
	Keys []string
	// Before is the After of the loop's previous Changes, and empty at first.
	Before, After Snapshot[V]
}

// Subscribe iterates over the changes of the copy. The first [Changes] has all keys.
// It comes as soon as they have been listed, even if there are none.
//
// Whatever changes while the body of the loop runs is combined into the next
// Changes, so a slow loop delays nobody. To get every single change, range over
// [Prefix] instead. These are no changes: a pair that a new list repeats, a value
// that can't be decoded, and a key that has come and gone meanwhile.
//
// The loop outlasts outages. It ends with an error when ctx is done, or after the
// last changes of a copy that has ended.
func (c *CopyOf[V]) Subscribe(ctx context.Context) iter.Seq2[Changes[V], error] {
	return func(yield func(Changes[V], error) bool) {
		var taken Snapshot[V]
		for isFirst := true; ; isFirst = false {
			s, err := c.await(ctx, nil, func(s *state[V]) bool {
				return ctx.Err() == nil && s.isComplete && (isFirst || s.keys.good != taken.good)
			})
			if err != nil {
				yield(Changes[V]{}, err)
				return
			}

			keys := slices.Collect(taken.good.differingKeys(s.keys.good))
			if len(keys) == 0 && !isFirst {
				taken.good = s.keys.good // The values are the same, as after a new list.
				continue
			}
			if !yield(Changes[V]{Keys: keys, Before: taken, After: s.keys}, nil) {
				return
			}
			taken = s.keys
		}
	}
}
