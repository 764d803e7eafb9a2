package follow

import (
	"context"
	"errors"
	"fmt"
	"math"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
)

// callTimeout is the first time limit of a call. It is a guess.
const callTimeout = 5 * time.Second

// anySize lifts gRPC's limit of 4 MiB, as clientv3 does for its own calls.
var anySize = grpc.MaxCallRecvMsgSize(math.MaxInt32)

var errTimeout = errors.New("the server has not responded in time")

type otherClusterError struct{ own, found uint64 }

func (e otherClusterError) Error() string {
	return fmt.Sprintf("%v: its id is %x, but the keys came from cluster %x", ErrOtherCluster, e.found, e.own)
}

func (e otherClusterError) Unwrap() error { return ErrOtherCluster }

// checkCluster fails unless a response is from the follower's cluster.
func (f *follower) checkCluster(header *pb.ResponseHeader) error {
	found := header.GetClusterId()
	if f.position.cluster == 0 {
		f.position.cluster, f.position.origin = found, found
	}
	if found != f.position.cluster {
		f.neighbours.recordOther(found)
		return otherClusterError{own: f.position.cluster, found: found}
	}
	f.neighbours.recordOwn(found)
	return nil
}

// turns returns how many calls it takes to reach each endpoint. The client's
// balancer takes the endpoints in turn, but other calls use up turns too.
func turns(client *clientv3.Client) int {
	return max(2*len(client.Endpoints())-1, 1)
}

// insist repeats a call until it succeeds, or each endpoint has had its turn. An
// endpoint that is dead or leads to another cluster would otherwise fail every
// attempt that needs a few calls.
//
// An error doesn't say which cluster it is from, so all are returned.
func (f *follower) insist(ctx context.Context, call func(context.Context) error) error {
	var all error
	seen := map[string]bool{}
	for range turns(f.client) {
		limit := doubled(callTimeout, f.trouble.timeouts)
		deadline := time.Now().Add(limit)
		callCtx, cancel := context.WithDeadline(ctx, deadline)
		err := rpctypes.Error(call(callCtx))
		cancel()
		if err == nil || ctx.Err() != nil {
			return err
		}

		if !time.Now().Before(deadline) {
			err = fmt.Errorf("%w (%v)", errTimeout, limit)
		}
		if all == nil {
			all = err
		} else if !seen[err.Error()] {
			all = fmt.Errorf("%w; %w", all, err)
		}
		seen[err.Error()] = true
	}
	return all
}

// read reads from the follower's cluster. Unlike the client's Get, it fails as
// soon as no endpoint is connected, and says why.
func (f *follower) read(ctx context.Context, request *pb.RangeRequest) (response *pb.RangeResponse, err error) {
	askForEpoch(request)
	kv := pb.NewKVClient(f.client.ActiveConnection())
	err = f.insist(ctx, func(ctx context.Context) (err error) {
		if response, err = kv.Range(ctx, request, anySize); err != nil {
			return err
		}
		return f.checkCluster(response.Header)
	})
	return response, err
}
