package follow

import (
	"context"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// copyOfLetters returns a copy of the keys that begin with a lowercase letter, once
// it has its watcher.
func copyOfLetters(t *testing.T, client *clientv3.Client) *Copy {
	t.Helper()
	ctx := testContext(t)
	c := NewCopy(Range(ctx, client, "a", "{", quiet))
	if err := c.Wait(ctx); err != nil {
		t.Fatal(err)
	}
	synctest.Wait()
	return c
}

// waitFor waits for a revision, for at most some time on the virtual clock.
func waitFor(t *testing.T, c *Copy, revision int64, limit time.Duration) error {
	ctx, cancel := context.WithTimeout(t.Context(), limit)
	defer cancel()
	return c.WaitFor(ctx, revision)
}

func TestWaitForAWrite(t *testing.T) {
	onEachServer(t, func(t *testing.T, version string) {
		c := newCluster(1, version, "a=1")
		client, _ := connect(t, c)
		replica := copyOfLetters(t, client)

		c.write("a=2")
		if err := waitFor(t, replica, 3, time.Millisecond); err != nil || contentOf(replica) != "a=2" {
			t.Errorf("in the range, got %v and %q", err, contentOf(replica))
		}

		limit := 50 * time.Millisecond
		if version == oldEtcd {
			limit = 2 * time.Second
		}
		changed := replica.Changed()
		for revision := int64(4); revision < 7; revision++ {
			c.write("Z=1")
			if err := waitFor(t, replica, revision, limit); err != nil || replica.Status() != (Status{Revision: revision}) {
				t.Errorf("outside of the range, got %v and %+v", err, replica.Status())
			}
		}
		if isClosed(changed) {
			t.Error("a change was announced")
		}

		time.Sleep(progressInterval / 2)
		requests, scans := c.count(&c.progressRequests), c.count(&c.scans)
		if version == oldEtcd && (requests != 0 || scans != 3) || version != oldEtcd && (requests != 3 || scans != 0) {
			t.Errorf("three waits have cost %d requests for progress and %d scans", requests, scans)
		}
	})
}

func TestWaitForWhileEtcdIgnoresRequestsForProgress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(1, etcd, "a=1")
		client, _ := connect(t, c)
		replica := copyOfLetters(t, client)
		c.write("Z=1")
		copyOfLetters(t, client) // Its watcher waits for the next revision.

		if err := waitFor(t, replica, 3, 2*time.Second); err != nil {
			t.Error(err)
		}
	})
}

func TestWaitForOnOldEtcd(t *testing.T) {
	for name, test := range map[string]struct{ steps, content string }{
		"slow put":    {"a=2 Z=1", "a=2"},
		"slow delete": {"-a Z=1", ""},
		"compaction":  {"Z=1 compact", "a=1"},
	} {
		run(t, name, func(t *testing.T) {
			c := newCluster(1, oldEtcd, "a=1")
			client, _ := connect(t, c)
			replica := copyOfLetters(t, client)
			c.edit(func() { c.onSend = delayEvents(8 * time.Second) })
			synctest.Wait()
			for step := range strings.FieldsSeq(test.steps) {
				play(c, step)
				synctest.Wait()
			}

			if err := waitFor(t, replica, 4, time.Minute); err != nil || contentOf(replica) != test.content {
				t.Errorf("got %v and %q", err, contentOf(replica))
			}
		})
	}
}

func TestLateEventsDoNotUndoAWriteThatWasWaitedFor(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(1, oldEtcd, "a=1")
		client, _ := connect(t, c)
		replica := copyOfLetters(t, client)
		c.edit(func() { c.onSend = delayEvents(8 * time.Second) })
		c.write("b=1")
		synctest.Wait()
		c.write("-b")

		if err := waitFor(t, replica, 4, 2*time.Second); err != nil {
			t.Fatal(err)
		}
		for range 20 {
			if time.Sleep(time.Second); contentOf(replica) != "a=1" || replica.Status().Revision != 4 {
				t.Fatalf("the copy has gone back to %q and %+v", contentOf(replica), replica.Status())
			}
		}
	})
}

func TestFailedComparisonLeavesACopyInStep(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(1, oldEtcd, "a=1")
		client, _ := connect(t, c)
		replica := copyOfLetters(t, client)
		c.edit(func() { c.onRange = func(*pb.RangeRequest) error { return errBroken } })
		c.write("Z=1")

		if err := waitFor(t, replica, 3, time.Minute); err != context.DeadlineExceeded || !replica.Status().InStep() {
			t.Errorf("got %v and %+v", err, replica.Status())
		}
	})
}

func TestWaitForARevisionThatDoesNotCome(t *testing.T) {
	onEachServer(t, func(t *testing.T, version string) {
		c := newCluster(1, version, "a=1")
		client, _ := connect(t, c)
		replica := copyOfLetters(t, client)
		c.write("a=2")

		if err := waitFor(t, replica, 99, time.Minute); err != context.DeadlineExceeded || replica.Status() != (Status{Revision: 3}) {
			t.Errorf("got %v and %+v", err, replica.Status())
		}
		if calls := c.count(&c.progressRequests) + c.count(&c.scans); calls > 70 {
			t.Errorf("a minute of waiting has cost %d calls", calls)
		}

		time.AfterFunc(time.Second, func() { client.Close() })
		if err := waitFor(t, replica, 99, time.Minute); !errors.Is(err, ErrClientClosed) {
			t.Errorf("at the end of the copy, got %v", err)
		}
		if err := waitFor(t, replica, 3, time.Minute); err != nil {
			t.Errorf("for a revision that the copy has, got %v", err)
		}
	})
}

func TestWaitForNeedsTheFirstList(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newScript(t)
		s.play("interrupted reset a=1")
		if err := s.WaitFor(testContext(t), 0); !errors.Is(err, context.DeadlineExceeded) || !errors.Is(err, errBroken) {
			t.Errorf("got %v", err)
		}
	})
}
