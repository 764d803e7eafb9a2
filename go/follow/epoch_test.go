package follow

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

// inEpoch returns a Stentor that has played some steps in its first epoch.
func inEpoch(epoch uint64, steps string) *cluster {
	c := newCluster(1, stentor)
	c.beginEpoch(epoch)
	return play(c, steps)
}

// expectPosition checks the first field of the position, such as "7~1f".
func (l *loop) expectPosition(want string) {
	l.t.Helper()
	if got, _, _ := strings.Cut(l.position, "."); got != want {
		l.t.Fatalf("the position begins with %s, want %s", got, want)
	}
}

// expectRollback checks that the loop resets because the history differs.
func (l *loop) expectRollback() {
	l.t.Helper()
	if cause := l.expect("interrupted", "reset").(Reset).Cause; !errors.Is(cause, errOtherHistory) {
		l.t.Fatalf("the reset has the cause %v", cause)
	}
	l.expectPosition("0")
}

func expectEpochCalls(t *testing.T, c *cluster, want int) {
	t.Helper()
	if calls := c.count(&c.epochCalls); calls != want {
		t.Errorf("the epochs were read %d times, want %d", calls, want)
	}
}

func TestOnlyEpochsShowARollbackUnderACompactedQuietRange(t *testing.T) {
	for _, hidesEpochs := range []bool{false, true} {
		run(t, fmt.Sprint("hidden: ", hidesEpochs), func(t *testing.T) {
			// The store loses the put of a, and the key b that the program lacks comes
			// back. Both histories have the last change, and nothing after it.
			c := inEpoch(0xa, "b=1 -b a=1 c=1")
			saved := positionAfter(t, c, "Z=1 Z=2")
			c.rollBack(2, 0xb)
			play(c, "Z=1 Z=2 c=1 Z=3 Z=4 Z=5 compact")
			c.edit(func() { c.hidesEpochs = hidesEpochs })

			client, _ := connect(t, c)
			l := letters(t, client, saved)
			if hidesEpochs {
				l.expect("gap 7", "checkpoint 8", "synced 9")
				return
			}
			l.expectRollback()
			l.expect("b=1", "c=1", "synced 9")
			l.expectPosition("9~b")
		})
	}
}

func TestRollbackGivesAResetOnlyIfItLosesThePosition(t *testing.T) {
	// The epoch a has the revisions up to 3, b those up to 6, and c has 7. The position
	// is at 5, and the range is the same in all histories.
	for revision, wantsReset := range map[int64]bool{2: true, 3: true, 4: true, 5: false, 6: false, 7: false} {
		run(t, fmt.Sprint("to ", revision), func(t *testing.T) {
			c := inEpoch(0xa, "a=1 Z=1")
			c.beginEpoch(0xb)
			saved := positionIn(t, play(c, "Z=2 Z=3"))
			c.write("Z=4")
			c.beginEpoch(0xc)
			c.write("Z=5")
			c.rollBack(revision, 0xd)
			play(c, "Y=1 Y=2 Y=3 Y=4")

			if isReset(t, c, saved) != wantsReset {
				t.Errorf("want a reset: %v", wantsReset)
			}
			expectEpochCalls(t, c, 1)
		})
	}
}

func TestRunningLoopNoticesARollback(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := inEpoch(0xa, "a=1")
		client, _ := connect(t, c)
		l := letters(t, client, "")
		l.skipTo("synced 2")
		c.write("a=2", "b=1")
		l.skipTo("synced 4")

		c.rollBack(2, 0xb)
		c.write("Z=1", "b=1")
		l.expect("interrupted")
		l.expectRollback()
		l.expect("a=1", "b=1", "synced 4")
	})
}

func TestNewEpochNeedsNoList(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := inEpoch(0xa, "")
		client, _ := connect(t, c)
		l := letters(t, client, "")
		l.expect("reset", "synced 1")
		l.expectPosition("1~a")
		c.write("a=1")
		l.expect("a=1", "synced 2")
		l.expectPosition("2~a")
		c.edit(func() {
			c.onRange = func(request *pb.RangeRequest) error {
				if request.Limit > 1 {
					t.Error("the range was listed")
				}
				return nil
			}
		})

		// Events and progress bring the epoch along, so that resuming needs no call.
		c.beginEpoch(0xb)
		c.write("a=2")
		l.expect("a=2", "synced 3")
		l.expectPosition("3~b")
		c.beginEpoch(0xc)
		c.write("Z=1")
		l.expect("synced 4")
		l.expectPosition("4~c")
		c.breakStreams()
		l.expect("interrupted", "synced 4")
		expectEpochCalls(t, c, 0)

		c.breakStreams()
		l.expect("interrupted")
		c.beginEpoch(0xd)
		c.write("b=1")
		l.expect("b=1", "synced 5")
		l.expectPosition("5~d")
		expectEpochCalls(t, c, 1)
	})
}

func TestEndOfAGapMovesTheEpoch(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := inEpoch(0xa, "a=1")
		saved := positionIn(t, c)
		c.beginEpoch(0xb)
		play(c, "b=1 compact")

		client, _ := connect(t, c)
		l := letters(t, client, saved)
		l.expect("gap 2", "b=1", "checkpoint 3")
		l.expectPosition("3~b")
	})
}

func TestRollbackBetweenACompactionAndItsList(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := inEpoch(0xa, "a=1 a=2 b=1")
		saved := positionIn(t, c)
		play(c, "c=1 compact")
		c.edit(func() { c.hasNoGaps = true })

		client, _ := connect(t, c)
		l := letters(t, client, saved)
		if cause := l.expect("interrupted").(Interrupted).Cause; !errors.Is(cause, rpctypes.ErrCompacted) {
			t.Fatalf("got the cause %v", cause)
		}
		c.rollBack(2, 0xb)
		play(c, "d=1 b=1 Z=1")

		// Even a pair that is older than the position comes again.
		l.expect("reset", "a=1", "b=1", "d=1", "synced 5")
		l.expectPosition("5~b")
		c.write("e=1")
		l.expect("e=1", "synced 6")
	})
}

func TestListHasOneHistory(t *testing.T) {
	for name, test := range map[string]struct {
		rollBackTo       int64
		lastPut, reached string
	}{
		"list is kept": {3, "z=1", "3~a"},
		"list is lost": {2, "z=2", "3~b"},
	} {
		run(t, name, func(t *testing.T) {
			c := inEpoch(0xa, "")
			c.write(manyPuts(firstPageKeys), "a=1 z=1")
			c.onRange = func(request *pb.RangeRequest) error {
				if request.Revision != 0 {
					c.edit(func() { c.onRange = nil })
					c.rollBack(test.rollBackTo, 0xb)
					c.write("z=2")
				}
				return nil
			}

			client, _ := connect(t, c)
			l := letters(t, client, "")
			seen := l.skipTo("synced 3")
			if seen["reset"] != 1 || seen[test.lastPut] != 1 || seen["a=1"] != seen["z=1"] {
				t.Errorf("got %v", seen)
			}
			l.expectPosition(test.reached)
		})
	}
}

func TestPositionWithoutAnEpochAdoptsOne(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		saved := positionIn(t, newCluster(1, stentor, "a=1", "b=1"))
		c := inEpoch(0xa, "a=1 b=1")
		client, _ := connect(t, c)
		l := letters(t, client, saved)
		l.expect("synced 3")
		l.expectPosition("3~a")
		expectEpochCalls(t, c, 0)

		other := inEpoch(0xb, "a=2 b=1")
		if !isReset(t, other, l.position) {
			t.Error("the other history went unnoticed")
		}
	})
}

func TestServerWithoutEpochsIsFollowedWithoutThem(t *testing.T) {
	onEachServer(t, func(t *testing.T, version string) {
		saved := positionIn(t, inEpoch(0xa, "a=1"))
		c := newCluster(1, version, "a=1")
		client, _ := connect(t, c)
		l := letters(t, client, saved)
		l.expect("synced 2")
		l.expectPosition("2~a")

		// Nothing says that the old epoch includes this revision.
		c.write("b=1")
		l.expect("b=1", "synced 3")
		l.expectPosition("3")
		expectEpochCalls(t, c, 0)
	})
}

func TestEpochsOfAnotherClusterAreIgnored(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		own := inEpoch(0xa, "a=1")
		saved := positionIn(t, own)
		own.beginEpoch(0xb)
		own.write("Z=1")
		staging := newCluster(2, stentor, "a=1", "Z=1")
		staging.beginEpoch(0xc)

		// The call after a read goes to the next endpoint.
		if client, _ := connect(t, own, staging); letters(t, client, saved).skipTo("synced 3")["reset"] > 0 {
			t.Error("got a reset")
		}
		if staging.count(&staging.epochCalls) == 0 {
			t.Error("no call has reached the other cluster")
		}
	})
}

func TestEpochStaysBehindInTheOldCluster(t *testing.T) {
	for name, from := range map[string]predecessor{"migration": {1, 2}, "replacement": {}} {
		run(t, name, func(t *testing.T) {
			saved := positionIn(t, inEpoch(0xa, "a=1"))
			c := inEpoch(0xb, "a=1")
			c.id, c.predecessor = 2, from

			client, _ := connect(t, c)
			l := accepting(t, client, saved)
			if name == "replacement" {
				l.expectEventually("reset", "a=1")
				l.expectPosition("0")
			}
			l.expect("synced 2")
			l.expectPosition("2~b")
			expectEpochCalls(t, c, 0)
		})
	}
}

func TestSkippedRevisionsAreCrossed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const far = 1 << 50
		c := inEpoch(0xa, "a=1 b=1")
		saved := positionIn(t, c)
		c.beginEpoch(0xb)
		c.skipTo(far)

		client, _ := connect(t, c)
		l := letters(t, client, saved)
		l.expect(fmt.Sprint("synced ", far))
		l.expectPosition(fmt.Sprint(far, "~b"))

		// The checks now span the jump: first the quiet range, and then the delete.
		c.breakStreams()
		l.expect("interrupted", fmt.Sprint("synced ", far))
		c.write("-b")
		l.expect("-b", fmt.Sprint("synced ", far+1))
		c.breakStreams()
		l.expect("interrupted", fmt.Sprint("synced ", far+1))

		c.skipTo(2 * far)
		l.expect(fmt.Sprint("synced ", 2*far))
	})
}

func TestPositionAmongSkippedRevisionsGivesAReset(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		// Without an epoch, only the jump shows that the position is lost.
		saved := positionIn(t, newCluster(1, stentor, "a=1", "Z=1"))
		c := inEpoch(0xa, "a=1")
		c.skipTo(1 << 50)
		if !isReset(t, c, saved) {
			t.Error("the other history went unnoticed")
		}
	})
}
