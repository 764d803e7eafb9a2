package follow

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// play makes a revision of each step. The step "compact" also compacts the
// revisions before it.
func play(c *cluster, steps string) *cluster {
	for step := range strings.FieldsSeq(steps) {
		if step == "compact" {
			c.compact()
		} else {
			c.write(step)
		}
	}
	return c
}

// positionAfter returns the position of a program that has listed a cluster, and
// has then seen some steps.
func positionAfter(t *testing.T, c *cluster, steps string) string {
	client, _ := connect(t, c)
	l := letters(t, client, "")
	defer l.stop()
	l.skipTo(fmt.Sprint("synced ", c.revision))
	for step := range strings.FieldsSeq(steps) {
		l.skipTo(fmt.Sprint("synced ", play(c, step).revision))
	}
	return l.position
}

// isReset reports whether a program that resumes in a cluster gets a reset before
// it is in step.
func isReset(t *testing.T, c *cluster, saved string) bool {
	client, _ := connect(t, c)
	l := letters(t, client, saved)
	defer l.stop()
	for {
		switch l.update().(type) {
		case Reset:
			return true
		case Synced:
			return false
		}
	}
}

func TestChangeInAQuietRangeGivesAReset(t *testing.T) {
	// Both histories begin with the listed steps. Z is outside of the range.
	for name, test := range map[string]struct{ listed, seen, instead string }{
		"put and delete":              {"a=1 b=1", "Z=1 Z=2", "c=1 -a"},
		"overwrite":                   {"a=1 b=1", "Z=1 Z=2", "a=2 Z=1"},
		"delete":                      {"a=1 b=1", "Z=1 Z=2", "Z=1 -a"},
		"delete after a put":          {"a=1", "b=1 Z=1", "b=1 -a"},
		"delete after a delete":       {"a=1 b=1", "-b Z=1", "-b -a"},
		"delete after a compaction":   {"a=1 b=1", "Z=1 Z=2 Z=3", "Z=1 compact -a"},
		"put before a compaction":     {"a=1 b=1", "Z=1 Z=2 Z=3", "a=2 compact Z=1"},
		"put, and position compacted": {"a=1 b=1", "Z=1 Z=2", "a=2 Z=1 Z=2 compact"},
		"delete, and all compacted":   {"a=1 b=1", "Z=1 Z=2", "-a Z=1 Z=2 compact"},
		"put into an empty range":     {"", "Z=1 Z=2", "a=1 Z=1"},
	} {
		t.Run(name, func(t *testing.T) {
			onEachServer(t, func(t *testing.T, version string) {
				saved := positionAfter(t, play(newCluster(1, stentor), test.listed), test.seen)
				if !isReset(t, play(newCluster(1, version), test.listed+" "+test.instead), saved) {
					t.Error("the other history went unnoticed")
				}
			})
		})
	}
}

func TestPairThatAListShouldHaveHadGivesAReset(t *testing.T) {
	onEachServer(t, func(t *testing.T, version string) {
		saved := positionIn(t, play(newCluster(1, version), "a=1 Z=1 Z=2"))
		if !isReset(t, play(newCluster(1, version), "a=1 b=1 Z=1"), saved) {
			t.Error("the other history went unnoticed")
		}
	})
}

func TestQuietRangeWithTheSameHistoryGivesNoReset(t *testing.T) {
	for _, listed := range []string{"", "a=1 -a", "a=1 b=1 -a", "a=1 b=1 -b"} {
		for _, seen := range []string{"", "Z=1", "compact Z=1", "Z=1 compact Z=2"} {
			t.Run(listed+", "+seen, func(t *testing.T) {
				onEachServer(t, func(t *testing.T, version string) {
					saved := positionAfter(t, play(newCluster(1, stentor), listed), seen)
					if isReset(t, play(newCluster(1, version), listed+" "+seen+" c=1"), saved) {
						t.Error("got a reset")
					}
				})
			})
		}
	}
}

// Such a position doesn't show that it comes from a list. So a delete between its
// pair and its revision proves nothing, but a newer pair does.
func TestPositionWithoutTheClaimOfAQuietRangeStaysValid(t *testing.T) {
	onEachServer(t, func(t *testing.T, version string) {
		c := play(newCluster(1, version), "a=1 b=1 -a")
		p, _ := parsePosition(positionIn(t, c), keyRange{"a", "{"})
		p.last.revision, p.last.isQuietSince = 3, false

		if isReset(t, c, p.text()) {
			t.Error("the same history gave a reset")
		}
		if !isReset(t, play(newCluster(1, version), "a=1 b=1 c=1"), p.text()) {
			t.Error("the other history went unnoticed")
		}
	})
}

func TestLargeRangeIsReplayedInsteadOfSearched(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		large := func(steps string) *cluster {
			c := play(newCluster(1, etcd, manyPuts(smallRangeKeys), "z=1"), steps)
			c.onRange = func(request *pb.RangeRequest) error {
				if request.MaxModRevision != 0 {
					t.Error("the range was searched")
				}
				return nil
			}
			return c
		}

		saved := positionAfter(t, large(""), "Z=1 Z=2")
		if isReset(t, large("Z=1 Z=2"), saved) {
			t.Error("the same history gave a reset")
		}
		if !isReset(t, large("k7=other Z=2"), saved) {
			t.Error("the other history went unnoticed")
		}
	})
}
