package follow

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"runtime"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

func TestKeysComeFirstAndThenChanges(t *testing.T) {
	onEachServer(t, func(t *testing.T, version string) {
		c := newCluster(1, version, "b=1", "a=1", "Z=1")
		client, _ := connect(t, c)
		l := letters(t, client, "")
		if cause := l.expect("reset").(Reset).Cause; cause != nil {
			t.Errorf("the first reset has the cause %v", cause)
		}
		l.expect("a=1", "b=1", "synced 4")

		c.write("a=2 -b c=1", "Z=2")
		l.expect("a=2", "-b", "c=1", "synced 5")
	})
}

func TestRangesHaveTheirKeys(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		client, _ := connect(t, newCluster(1, stentor, "a=1 ab=1 b=1"))
		ctx := testContext(t)
		pull(t, Key(ctx, client, "a")).expect("reset", "a=1", "synced 2")
		pull(t, Prefix(ctx, client, "a")).expect("reset", "a=1", "ab=1", "synced 2")
		pull(t, Prefix(ctx, client, "")).expect("reset", "a=1", "ab=1", "b=1", "synced 2")
		pull(t, Range(ctx, client, "ab", "b")).expect("reset", "ab=1", "synced 2")
		pull(t, Range(ctx, client, "ab", "")).expect("reset", "ab=1", "b=1", "synced 2")
		pull(t, Range(ctx, client, "b", "b")).expectEnd(ErrEmptyRange)
		pull(t, Key(ctx, client, "")).expectEnd(ErrEmptyRange)
	})
}

func TestSyncedWaitsForTheEndOfABacklog(t *testing.T) {
	// Only a trusted answer to a request for progress may move the position.
	for version, reached := range map[string]int64{stentor: 6, etcd: 6, oldEtcd: 5} {
		run(t, version, func(t *testing.T) {
			c := newCluster(1, version, "a=1")
			saved := positionIn(t, c)
			c.write("b=1", "-a", "c=1", "Z=1")

			client, _ := connect(t, c, c, c)
			l := letters(t, client, saved)
			l.expect("b=1", "-a", "checkpoint 4")
			checkpoint := l.position
			if got := l.expect("c=1", "checkpoint 5", "synced 6").(Synced).position.revision; got != reached {
				t.Errorf("the position is at revision %d", got)
			}
			l.stop()
			letters(t, client, checkpoint).expect("c=1", "checkpoint 5", "synced 6")

			if scans := c.count(&c.scans); (scans > 0) != (version == oldEtcd) {
				t.Errorf("the range was scanned %d times", scans)
			}
		})
	}
}

func TestSlowBacklogOnOldEtcdIsNotTakenForItsEnd(t *testing.T) {
	for _, write := range []string{"b=2", "-b"} {
		run(t, write, func(t *testing.T) {
			c := newCluster(1, oldEtcd, "b=1", "a=1")
			saved := positionIn(t, c)
			c.write(write)
			c.edit(func() { c.onSend = delayEvents(8 * time.Second) })

			client, _ := connect(t, c)
			letters(t, client, saved).expect(write, "synced 4")
		})
	}
}

func delayEvents(delay time.Duration) func(*pb.WatchResponse) error {
	return func(response *pb.WatchResponse) error {
		if len(response.Events) > 0 {
			time.Sleep(delay)
		}
		return nil
	}
}

func TestPositionOfAQuietRangeAdvances(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(1, etcd, "a=1")
		client, _ := connect(t, c)
		l := letters(t, client, "")
		l.skipTo("synced 2")
		c.write("Z=1")
		l.expect("synced 3")
	})
}

func TestCompaction(t *testing.T) {
	onEachServer(t, func(t *testing.T, version string) {
		c := newCluster(1, version, "a=1", "b=1", "c=1")
		saved := positionIn(t, c)
		c.write("b=2", "b=3", "-c")
		c.compact()

		client, _ := connect(t, c)
		l := letters(t, client, saved)
		if version == stentor {
			l.expect("gap 4", "b=3", "-c", "checkpoint 7", "synced 8")
			return
		}
		if cause := l.expect("interrupted", "reset").(Reset).Cause; !errors.Is(cause, rpctypes.ErrCompacted) {
			t.Errorf("the reset has the cause %v", cause)
		}
		l.expect("a=1", "b=3", "synced 8")
	})
}

func TestDeleteAtTheCompactedRevisionIsNotLost(t *testing.T) {
	onEachServer(t, func(t *testing.T, version string) {
		c := newCluster(1, version, "a=1", "b=1")
		saved := positionIn(t, c)
		c.write("-a")
		c.edit(func() { c.compacted = c.revision })
		c.write("c=1")

		client, _ := connect(t, c)
		l := letters(t, client, saved)
		if version == stentor {
			l.expect("-a", "c=1", "synced 5")
		} else {
			l.expect("interrupted", "reset", "b=1", "c=1", "synced 5")
		}
	})
}

func TestPositionAtTheCompactedRevisionNeedsNoList(t *testing.T) {
	onEachServer(t, func(t *testing.T, version string) {
		c := newCluster(1, version, "a=1", "b=1")
		saved := positionIn(t, c)
		c.edit(func() { c.compacted = c.revision })
		c.write("-a")

		client, _ := connect(t, c)
		letters(t, client, saved).expect("-a", "synced 4")
	})
}

func TestInterruptedGapStartsAgain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(1, stentor, "c=1")
		saved := positionIn(t, c)
		c.write("b=1", "a=1")
		c.compact()
		c.onSend = func(response *pb.WatchResponse) error {
			if len(response.Events) > 0 && string(response.Events[0].Kv.Key) == "b" {
				c.edit(func() { c.onSend = nil })
				return errBroken
			}
			return nil
		}

		client, _ := connect(t, c)
		letters(t, client, saved).expect("gap 2", "a=1", "interrupted", "gap 2", "a=1", "b=1", "checkpoint 4", "synced 5")
	})
}

func TestCrashDuringAResetRepeatsIt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		client, _ := connect(t, newCluster(1, stentor, "a=1", "b=1"))
		l := letters(t, client, "")
		l.expect("reset", "a=1")
		letters(t, client, l.position).expect("reset", "a=1", "b=1", "synced 3")
	})
}

func TestListHasOneRevision(t *testing.T) {
	for name, test := range map[string]struct {
		betweenPages func(*cluster)
		synced       string
		lastPut      string
	}{
		"write":      {func(c *cluster) { c.write("z=2") }, "synced 2", "z=1"},
		"compaction": {func(c *cluster) { c.write("z=2"); c.compact() }, "synced 4", "z=2"},
	} {
		run(t, name, func(t *testing.T) {
			c := newCluster(1, etcd, manyPuts(firstPageKeys)+" z=1")
			c.onRange = func(request *pb.RangeRequest) error {
				if request.Revision != 0 {
					c.edit(func() { c.onRange = nil })
					test.betweenPages(c)
				}
				return nil
			}

			client, _ := connect(t, c)
			seen := letters(t, client, "").skipTo(test.synced)
			if seen["reset"] != 1 || seen["k0=1"] != 1 || seen[test.lastPut] != 1 || seen["z=1"]+seen["z=2"] != 1 {
				t.Errorf("got %v", seen)
			}
		})
	}
}

func manyPuts(n int) string {
	var puts strings.Builder
	for i := range n {
		fmt.Fprintf(&puts, "k%d=1 ", i)
	}
	return puts.String()
}

func TestSlowServerGetsSmallerPagesAndMoreTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(1, etcd, manyPuts(300))
		client, _ := connect(t, c)
		c.edit(func() {
			c.onRange = func(request *pb.RangeRequest) error {
				time.Sleep(callTimeout + time.Duration(request.Limit)*time.Second)
				return nil
			}
		})
		t.Cleanup(func() { time.Sleep(time.Hour) })

		if seen := letters(t, client, "").skipTo("synced 2"); seen["reset"] != 1 || seen["k299=1"] != 1 {
			t.Errorf("got %v", seen)
		}
	})
}

func TestDamagedPositionEndsTheLoop(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		client, _ := connect(t, newCluster(1, stentor))
		letters(t, client, "17").expectEnd(ErrInvalidPosition)
	})
}

func TestRefusedPasswordEndsTheLoopAfterAMinute(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(1, stentor)
		c.password = "old"
		client, _ := connect(t, c)
		l := letters(t, client, "")
		l.skipTo("synced 1")

		c.edit(func() { c.password = "new" })
		started := time.Now()
		l.expectEnd(rpctypes.ErrAuthFailed)
		if took := time.Since(started); took < time.Minute || took > 75*time.Second {
			t.Errorf("the loop has ended after %v", took)
		}
		if logins := c.count(&c.logins); logins > 25 {
			t.Errorf("the client has logged in %d times", logins)
		}
	})
}

func TestMissingPermissionIsLoggedUntilItIsGranted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(1, etcd, "a=1")
		client, _ := connect(t, c)
		var log strings.Builder
		l := pull(t, Prefix(testContext(t), client, "a", Logger(slog.New(slog.NewTextHandler(&log, nil)))))
		l.skipTo("synced 2")

		c.edit(func() { c.isDenied = true })
		for started := time.Now(); time.Since(started) < 5*time.Minute; {
			if cause := l.expect("interrupted").(Interrupted).Cause; !errors.Is(cause, rpctypes.ErrPermissionDenied) {
				t.Fatalf("got the cause %v", cause)
			}
		}
		if !strings.Contains(log.String(), "permission denied") {
			t.Errorf("the log is %q", log.String())
		}

		c.edit(func() { c.isDenied = false })
		l.expect("synced 2")
	})
}

func TestEndOfALoopLeavesNothingBehind(t *testing.T) {
	for name, end := range map[string]func(*loop, context.CancelFunc, *clientv3.Client){
		"break": func(l *loop, _ context.CancelFunc, _ *clientv3.Client) { l.stop() },
		"cancel": func(l *loop, cancel context.CancelFunc, _ *clientv3.Client) {
			time.AfterFunc(time.Second, cancel)
			l.expectEnd(context.Canceled)
		},
		"close": func(l *loop, _ context.CancelFunc, client *clientv3.Client) {
			time.AfterFunc(time.Second, func() { client.Close() })
			l.expectEnd(ErrClientClosed)
		},
	} {
		run(t, name, func(t *testing.T) {
			c := newCluster(1, stentor)
			client, _ := connect(t, c)
			ctx, cancel := context.WithCancel(testContext(t))
			defer cancel()
			l := pull(t, Prefix(ctx, client, "a", quiet))
			l.skipTo("synced 1")
			c.write("a=1")
			l.expect("a=1", "synced 2")

			end(l, cancel, client)
			synctest.Wait()
			if stacks := allStacks(); strings.Contains(stacks, "(*stream)") || strings.Contains(stacks, "(*follower)") {
				t.Errorf("goroutines are left:\n%s", stacks)
			}
			if watchers := c.count(&c.watchers); watchers != 0 || shared.streams[client] != nil {
				t.Errorf("%d watchers and the stream %p are left", watchers, shared.streams[client])
			}
		})
	}
}

func allStacks() string {
	stacks := make([]byte, 1<<20)
	return string(stacks[:runtime.Stack(stacks, true)])
}
