package follow

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

func TestRangesShareAStreamAndALogin(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(1, stentor)
		c.password = "secret"
		client, _ := connect(t, c, c, c)
		loginsBefore := c.count(&c.logins)

		var loops []*loop
		for i := range 200 {
			l := pull(t, Key(testContext(t), client, fmt.Sprint("k", i)))
			l.skipTo("synced 1")
			loops = append(loops, l)
		}
		c.write(manyPuts(200))
		for i, l := range loops {
			l.expect(fmt.Sprintf("k%d=1", i), "synced 2")
		}
		if streams, logins := c.count(&c.streams), c.count(&c.logins)-loginsBefore; streams != 1 || logins != 1 {
			t.Errorf("got %d streams and %d logins", streams, logins)
		}

		for _, l := range loops[1:] {
			l.stop()
		}
		synctest.Wait()
		if watchers := c.count(&c.watchers); watchers != 1 {
			t.Errorf("%d watchers are left for one loop", watchers)
		}
		c.write("k0=2")
		loops[0].expect("k0=2")
	})
}

func TestSlowLoopDelaysNoOtherAndMissesNothing(t *testing.T) {
	for name, test := range map[string]struct{ writes, valueBytes int }{
		"many responses":  {3 * eventsPerResponse * maxWaitingResponses, 1},
		"large responses": {20, maxWaitingBytes / 8},
	} {
		run(t, name, func(t *testing.T) {
			c := newCluster(1, stentor)
			saved := positionIn(t, c)
			client, _ := connect(t, c)
			slow, fast := letters(t, client, saved), pull(t, Key(testContext(t), client, "Z"))
			slow.expect("synced 1")
			fast.skipTo("synced 1")

			var writes []string
			for i := range test.writes {
				writes = append(writes, fmt.Sprintf("k%d=%s", i, strings.Repeat("v", test.valueBytes)))
			}
			c.write(append(writes, "Z=1")...)
			fast.expect("Z=1")
			synctest.Wait()
			if watchers := c.count(&c.watchers); watchers != 1 {
				t.Errorf("got %d watchers, so the slow one is still being buffered", watchers)
			}

			// The loop stays slow, and pauses for longer than a stream may be silent.
			interruptions := 0
			for i := 0; i < test.writes; {
				switch update := slow.update().(type) {
				case Put:
					if want := fmt.Sprint("k", i); string(update.Key) != want {
						t.Fatalf("got the key %s, want %s", update.Key, want)
					}
					if i++; i == test.writes*3/5 {
						time.Sleep(2 * silenceLimit)
					}
					synctest.Wait()
				case Interrupted:
					interruptions++
				}
			}
			if interruptions != 1 {
				t.Errorf("the slow loop was interrupted %d times", interruptions)
			}
		})
	}
}

func TestFailedMemberIsLeft(t *testing.T) {
	faults := map[string]func(*member, bool){
		"frozen":  func(m *member, on bool) { m.isFrozen = on },
		"cut off": func(m *member, on bool) { m.isCutOff = on },
	}
	for name, setFault := range faults {
		// With a password and two endpoints, logins and streams take turns.
		for _, size := range []int{2, 3} {
			run(t, fmt.Sprint(name, " of ", size), func(t *testing.T) {
				c := newCluster(1, etcd)
				c.password = "secret"
				client, members := connect(t, []*cluster{c, c, c}[:size]...)
				l := letters(t, client, "")
				l.skipTo("synced 1")
				c.write("a=first")
				l.skipTo("synced 2")

				for i, m := range members {
					c.edit(func() { setFault(m, true) })
					c.write(fmt.Sprint("a=", i))
					l.expectEventually(fmt.Sprint("a=", i), fmt.Sprint("synced ", i+3))
					c.edit(func() { setFault(m, false) })
				}
			})
		}
	}
}

func TestOnlySilenceInterruptsAQuietLoop(t *testing.T) {
	onEachServer(t, func(t *testing.T, version string) {
		c := newCluster(1, version)
		client, members := connect(t, c)
		l := letters(t, client, "")
		l.skipTo("synced 1")

		frozenAt := time.Now().Add(10*time.Minute + time.Second)
		time.AfterFunc(time.Until(frozenAt), func() { c.edit(func() { members[0].isFrozen = true }) })
		since := l.expect("interrupted").(Interrupted).Since
		if took := time.Since(frozenAt); took < 0 || took > silenceLimit {
			t.Errorf("the interruption came %v after the fault", took)
		}
		if since.After(frozenAt) || frozenAt.Sub(since) > pingInterval {
			t.Errorf("the member froze at %v, but the loop was in step until %v", frozenAt, since)
		}
	})
}

func TestSlowResponseGetsMoreTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(1, stentor)
		saved := positionIn(t, c)
		c.write("a=1")
		c.edit(func() { c.onSend = delayEvents(3 * silenceLimit) })
		t.Cleanup(func() { time.Sleep(time.Hour) })

		client, _ := connect(t, c)
		letters(t, client, saved).expectEventually("a=1", "synced 2")
	})
}

func TestResponseMayExceedTheUsualLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		value := strings.Repeat("v", 5<<20)
		c := newCluster(1, etcd, "a="+value)
		client, _ := connect(t, c)
		l := letters(t, client, "")
		l.expect("reset", "a="+value[:20], "synced 2")
		c.write("b=" + value)
		l.expect("b="+value[:20], "synced 3")
	})
}

func TestResponseThatCannotBeSentGivesAReset(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(1, etcd)
		saved := positionIn(t, c)
		c.write("a=1")
		c.edit(func() {
			c.onSend = func(response *pb.WatchResponse) error {
				if len(response.Events) > 0 {
					return status.Error(codes.ResourceExhausted, "trying to send message larger than max (3 vs. 2)")
				}
				return nil
			}
		})

		client, _ := connect(t, c)
		letters(t, client, saved).expect("interrupted", "interrupted", "reset", "a=1", "synced 2")
	})
}

func TestProgressFromBeforeAWatcherIsNotItsProgress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(1, etcd)
		saved := positionIn(t, c)
		c.write("a=1", "Z=1")
		c.edit(func() { c.holdsProgress = true })

		client, _ := connect(t, c)
		first := pull(t, Key(testContext(t), client, "Z"))
		first.skipTo("synced 3")
		c.write("Z=2")
		first.expect("Z=2")
		time.Sleep(progressInterval + time.Second)

		// The answer follows the watcher's confirmation too closely to find it idle,
		// unless the server pauses.
		c.edit(func() {
			c.onSend = func(*pb.WatchResponse) error {
				time.Sleep(time.Millisecond)
				return nil
			}
		})
		t.Cleanup(func() { time.Sleep(time.Second) })
		letters(t, client, saved).expect("a=1", "checkpoint 2", "synced 4")
	})
}

func TestStreamThatDoesNotSuitALoopIsLeftToTheOthers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		one, other := newCluster(1, stentor), newCluster(2, stentor)
		savedInOne, savedInOther := positionIn(t, one), positionIn(t, other)
		client, _ := connect(t, one, other)

		first := letters(t, client, savedInOne)
		first.expect("synced 1")
		letters(t, client, savedInOther).expect("synced 1")
		one.write("a=1")
		first.expect("a=1")
	})
}
