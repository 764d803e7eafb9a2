package follow

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

func TestStoreThatWentBackInTimeGivesAReset(t *testing.T) {
	// The program has seen the history before, and then finds the one after.
	for name, test := range map[string]struct {
		before, after string
		isCompacted   bool
		wantsReset    bool
	}{
		"nothing new":               {"a=1,b=1", "a=1,b=1", false, false},
		"key changed since":         {"a=1,b=1", "a=1,b=1,b=2", false, false},
		"key deleted since":         {"a=1,b=1", "a=1,b=1,-b", false, false},
		"key deleted and compacted": {"a=1,b=1", "a=1,b=1,-b", true, false},
		"delete":                    {"a=1,b=1,-b", "a=1,b=1,-b,b=2", false, false},
		"key that came and went":    {"a=1,b=1 -b", "a=1,b=1 -b,c=1", false, false},
		"delete of the second key":  {"a=1,c=1 b=1 -b", "a=1,c=1 b=1 -b,d=1", false, false},

		"lower revision":                 {"a=1,Z=1", "a=1", false, true},
		"other value":                    {"a=1,b=1", "a=1,b=2,c=1", false, true},
		"other value that changed since": {"a=1,b=1", "a=1,b=2,b=3", false, true},
		"no put":                         {"a=1,b=1", "a=1,c=1,d=1", false, true},
		"no put, and compacted":          {"a=1,b=1", "a=1,c=1,d=1", true, true},
		"no delete":                      {"a=1,b=1,-b", "a=1,b=1,c=1", false, true},
		"nothing to delete":              {"a=1,b=1,-b", "a=1,c=1,d=1", false, true},
	} {
		run(t, name, func(t *testing.T) {
			before := newCluster(1, stentor)
			client, _ := connect(t, before)
			l := letters(t, client, "")
			l.skipTo("synced 1")
			before.write(strings.Split(test.before, ",")...)
			l.skipTo(fmt.Sprint("synced ", before.revision))

			after := newCluster(1, stentor, strings.Split(test.after, ",")...)
			if test.isCompacted {
				after.compact()
			}
			client, _ = connect(t, after)
			seen := letters(t, client, l.position).skipTo(fmt.Sprint("synced ", after.revision))
			if (seen["reset"] > 0) != test.wantsReset {
				t.Errorf("got %v", seen)
			}
			if test.wantsReset && seen["checkpoint 4"] > 0 {
				t.Error("a position of the other history came before the reset")
			}
		})
	}
}

func TestStrayEndpointsAreIgnored(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		own := newCluster(1, stentor, "a=1")
		saved := positionIn(t, own)
		own.write("a=2")
		staging := newCluster(2, stentor, "a=1", "a=staging")
		stranger := newCluster(3, etcd)
		client, _ := connect(t, own, staging, stranger)
		stranger.edit(func() { stranger.isDenied = true })

		l := letters(t, client, saved)
		l.expect("a=2", "synced 3")
		for range 10 {
			own.breakStreams()
			l.expect("interrupted", "synced 3")
		}
	})
}

func TestOtherClusterEndsTheLoopAfterAMinute(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		own := newCluster(1, stentor, "a=1")
		saved := positionIn(t, own)
		client, members := connect(t, own, newCluster(2, stentor, "a=1", "a=staging"))
		l := letters(t, client, saved)
		l.expect("synced 2")

		// Short outages don't add up.
		for range 3 {
			own.edit(func() { members[0].isCutOff = true })
			for started := time.Now(); time.Since(started) < 40*time.Second; {
				l.expect("interrupted")
			}
			own.edit(func() { members[0].isCutOff = false })
			l.expectEventually("synced 2")
		}

		own.edit(func() { members[0].isCutOff = true })
		if err := l.expectEnd(ErrOtherCluster); !strings.Contains(err.Error(), "follow.AcceptReplacedCluster") {
			t.Errorf("the error has no advice: %v", err)
		}
	})
}

func TestOnlyTheSuccessorOfTheOwnEtcdIsAccepted(t *testing.T) {
	for name, test := range map[string]struct {
		from       predecessor
		value      string
		isAccepted bool
	}{
		"successor":                      {predecessor{1, 2}, "a=1", true},
		"no migration":                   {predecessor{}, "a=1", false},
		"successor of another etcd":      {predecessor{9, 2}, "a=1", false},
		"successor of the same id":       {predecessor{1, 2}, "a=stranger", false},
		"successor of an older revision": {predecessor{1, 1}, "a=1", false},
	} {
		run(t, name, func(t *testing.T) {
			saved := positionIn(t, newCluster(1, etcd, "a=1"))
			c := newCluster(2, stentor, test.value, "b=1")
			c.predecessor = test.from

			client, _ := connect(t, c)
			l := letters(t, client, saved)
			if !test.isAccepted {
				l.expectEnd(ErrOtherCluster)
				return
			}
			l.expect("b=1", "synced 3")
			if !strings.HasPrefix(l.position, "3.2.2.") {
				t.Errorf("the position %s doesn't name the new cluster", l.position)
			}
		})
	}
}
