package follow

import (
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// accepting is like letters, but accepts a replaced cluster.
func accepting(t *testing.T, client *clientv3.Client, position string) *loop {
	return pull(t, Range(testContext(t), client, "a", "{", Resume(position), AcceptReplacedCluster(), quiet))
}

func TestReplacedClusterIsAcceptedAfterAMinute(t *testing.T) {
	onEachServer(t, func(t *testing.T, version string) {
		saved := positionIn(t, newCluster(1, version, "a=1", "b=1"))
		client, _ := connect(t, newCluster(2, version, "a=1"))

		started := time.Now()
		l := accepting(t, client, saved)
		update := l.update()
		for describe(update) == "interrupted" {
			update = l.update()
		}
		if reset, ok := update.(Reset); !ok || !errors.Is(reset.Cause, ErrOtherCluster) {
			t.Fatalf("got %s (%v)", describe(update), update)
		}
		if took := time.Since(started); took < time.Minute || took > 75*time.Second {
			t.Errorf("the loop has moved after %v", took)
		}

		// The position of the reset belongs to the new cluster, and needs no option.
		letters(t, client, l.position).expect("reset", "a=1", "synced 2")
		l.expect("a=1", "synced 2")
	})
}

func TestCopyOutlastsEachRestore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(1, stentor, "a=1", "b=1")
		client, _ := connect(t, c)
		ctx := testContext(t)
		services := NewCopy(Range(ctx, client, "a", "{", AcceptReplacedCluster(), quiet))
		if err := services.Wait(ctx); err != nil {
			t.Fatal(err)
		}

		for _, value := range []string{"restored", "again"} {
			c.edit(func() { c.id, c.history, c.breaks = c.id+1, nil, c.breaks+1 })
			c.write("a=" + value)
			synctest.Wait()
			if err := services.Wait(ctx); err != nil {
				t.Fatal(err)
			}

			a, _ := services.Get("a")
			if _, hasB := services.Get("b"); hasB || string(a.Value) != value {
				t.Errorf("the copy has a=%s, and b: %v", a.Value, hasB)
			}
		}
	})
}

func TestClusterThatHasServedBesideTheOwnIsNotAccepted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		own := newCluster(1, stentor, "a=1")
		saved := positionIn(t, own)
		client, members := connect(t, own, newCluster(2, stentor, "a=staging"))
		l := accepting(t, client, saved)
		l.expect("synced 2")

		own.edit(func() { members[0].isCutOff = true })
		if err := l.expectEnd(ErrOtherCluster); !strings.Contains(err.Error(), "may be a copy") {
			t.Errorf("the error has no advice: %v", err)
		}
	})
}

func TestNeitherOfTwoPossibleSuccessorsIsAccepted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		saved := positionIn(t, newCluster(1, stentor, "a=1"))
		client, _ := connect(t, newCluster(2, stentor, "a=1"), newCluster(3, stentor, "a=staging"))
		accepting(t, client, saved).expectEnd(ErrOtherCluster)
	})
}

func TestNoClusterIsAcceptedWhileTheOwnMayRefuseTheLogin(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		own := newCluster(1, stentor, "a=1")
		saved := positionIn(t, own)
		client, _ := connect(t, own, newCluster(2, stentor, "a=staging"))
		own.edit(func() {
			own.onRange = func(*pb.RangeRequest) error { return rpctypes.ErrGRPCAuthFailed }
			own.onSend = func(*pb.WatchResponse) error { return rpctypes.ErrGRPCAuthFailed }
		})

		accepting(t, client, saved).expectEnd(rpctypes.ErrAuthFailed)
	})
}
