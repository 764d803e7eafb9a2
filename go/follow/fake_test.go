package follow

// These tests run a real client against fake members, on the virtual clock of
// synctest, which also fails a test that leaves a goroutine behind. They cover
// what real servers don't do on demand. The scenes in
// crates/testing/e2e/tests/agents cover the real servers.

import (
	"context"
	"maps"
	"net"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/types/known/emptypb"
)

// The versions that a fake cluster can have.
const (
	stentor = "stentor"
	etcd    = "3.7.5"
	oldEtcd = "3.5.7"
)

var errBroken = status.Error(codes.Unavailable, "the stream is broken")

// A cluster is a store with its history. Change its fields within edit.
type cluster struct {
	mu      sync.Mutex
	changed chan struct{}

	id          uint64
	version     string
	predecessor predecessor
	password    string
	isDenied    bool

	history   []*mvccpb.Event
	revision  int64
	compacted int64
	// A cluster has no epochs until beginEpoch is called.
	epochs []fakeEpoch
	skips  []fakeSkip
	// hidesEpochs is like a proxy that drops them.
	hidesEpochs bool
	// hasNoGaps makes Stentor cancel a watcher after a compaction, as etcd does.
	hasNoGaps bool

	// onRange and onSend run before a response is made or sent, and may fail.
	onRange func(*pb.RangeRequest) error
	onSend  func(*pb.WatchResponse) error
	// holdsProgress delays each answer to a request for progress until the next
	// watcher is confirmed.
	holdsProgress bool
	// breaks counts the calls of breakStreams.
	breaks int

	logins, streams, watchers, scans, epochCalls, progressRequests int
}

type fakeEpoch struct {
	id    uint64
	after int64
}

type fakeSkip struct{ after, to int64 }

func newCluster(id uint64, version string, writes ...string) *cluster {
	c := &cluster{id: id, version: version, revision: 1, changed: make(chan struct{})}
	c.write(writes...)
	return c
}

func (c *cluster) edit(change func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	change()
	close(c.changed)
	c.changed = make(chan struct{})
}

func (c *cluster) count(counter *int) int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return *counter
}

// write makes a revision of each transaction, such as "a=1 -b" for a put of a and
// a delete of b.
func (c *cluster) write(transactions ...string) {
	c.edit(func() {
		for _, transaction := range transactions {
			c.revision++
			for operation := range strings.FieldsSeq(transaction) {
				key, value, isPut := strings.Cut(operation, "=")
				event := &mvccpb.Event{Kv: &mvccpb.KeyValue{Key: []byte(key), Value: []byte(value), ModRevision: c.revision}}
				if !isPut {
					event.Type, event.Kv.Key = mvccpb.DELETE, []byte(key[1:])
				}
				c.history = append(c.history, event)
			}
		}
	})
}

// compact compacts all writes so far.
func (c *cluster) compact() {
	c.write("~other=")
	c.edit(func() { c.compacted = c.revision })
}

func (c *cluster) breakStreams() {
	c.edit(func() { c.breaks++ })
}

// beginEpoch is what an election or a start does.
func (c *cluster) beginEpoch(id uint64) {
	c.edit(func() { c.epochs = append(c.epochs, fakeEpoch{id, c.revision}) })
}

// rollBack restarts the cluster in a new epoch, from a snapshot that was taken
// right after the write of a revision.
func (c *cluster) rollBack(revision int64, epoch uint64) {
	c.edit(func() {
		c.history = slices.DeleteFunc(c.history, func(e *mvccpb.Event) bool { return e.Kv.ModRevision > revision })
		c.epochs = slices.DeleteFunc(c.epochs, func(e fakeEpoch) bool { return e.after >= revision })
		c.epochs = append(c.epochs, fakeEpoch{epoch, revision})
		c.revision, c.compacted = revision, min(c.compacted, revision)
		c.breaks++
	})
}

// skipTo makes the revision jump without an event.
func (c *cluster) skipTo(revision int64) {
	c.edit(func() { c.skips, c.revision = append(c.skips, fakeSkip{c.revision, revision}), revision })
}

func (c *cluster) isSkipped(revision int64) bool {
	return slices.ContainsFunc(c.skips, func(s fakeSkip) bool { return s.after < revision && revision < s.to })
}

// epochAt returns the id of the epoch in which a revision was created.
func (c *cluster) epochAt(revision int64) (id uint64) {
	for _, epoch := range c.epochs {
		if id == 0 || epoch.after < revision {
			id = epoch.id
		}
	}
	return id
}

// events returns the events of a range after one revision and up to another.
func (c *cluster) events(keys keyRange, after, until int64) (events []*mvccpb.Event) {
	for _, event := range c.history {
		if at := event.Kv.ModRevision; after < at && at <= until && keys.contains(string(event.Kv.Key)) {
			events = append(events, event)
		}
	}
	return events
}

// lastOfEachKey returns the last event of each key, in the order of the keys.
func lastOfEachKey(events []*mvccpb.Event) (last []*mvccpb.Event) {
	byKey := map[string]*mvccpb.Event{}
	for _, event := range events {
		byKey[string(event.Kv.Key)] = event
	}
	for _, key := range slices.Sorted(maps.Keys(byKey)) {
		last = append(last, byKey[key])
	}
	return last
}

// A member serves a cluster at an endpoint.
type member struct {
	pb.UnimplementedKVServer
	pb.UnimplementedWatchServer
	pb.UnimplementedAuthServer
	pb.UnimplementedMaintenanceServer

	*cluster
	memberID uint64
	// The cluster's mutex guards these faults.
	isFrozen, isCutOff bool
}

// connect returns a client with an endpoint for each of the clusters, which may
// repeat, and the members behind the endpoints.
func connect(t *testing.T, clusters ...*cluster) (*clientv3.Client, []*member) {
	config := clientv3.Config{Logger: zap.NewNop()}
	if password := clusters[0].password; password != "" {
		config.Username, config.Password = "agent", password
	}

	var members []*member
	listeners := map[string]*bufconn.Listener{}
	for i, c := range clusters {
		m := &member{cluster: c, memberID: uint64(i + 1)}
		server := grpc.NewServer(grpc.UnknownServiceHandler(m.introspect))
		pb.RegisterKVServer(server, m)
		pb.RegisterWatchServer(server, m)
		pb.RegisterAuthServer(server, m)
		pb.RegisterMaintenanceServer(server, m)

		endpoint, listener := "m"+strconv.Itoa(i)+":2379", bufconn.Listen(1<<16)
		go server.Serve(listener)
		t.Cleanup(server.Stop)
		members, listeners[endpoint] = append(members, m), listener
		config.Endpoints = append(config.Endpoints, endpoint)
	}

	dial := func(ctx context.Context, endpoint string) (net.Conn, error) {
		return listeners[endpoint].DialContext(ctx)
	}
	config.DialOptions = []grpc.DialOption{grpc.WithContextDialer(dial)}
	client, err := clientv3.New(config)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { client.Close() })

	// Let the balancer connect to all endpoints.
	client.Get(t.Context(), "~")
	time.Sleep(time.Second)
	return client, members
}

func (m *member) header(revision int64) *pb.ResponseHeader {
	return &pb.ResponseHeader{ClusterId: m.id, MemberId: m.memberID, Revision: revision}
}

func (m *member) headerWithEpoch(revision int64, wantsEpoch bool) *pb.ResponseHeader {
	header := m.header(revision)
	if epoch := m.epochAt(revision); wantsEpoch && epoch != 0 && !m.hidesEpochs {
		setUnknown(header, fixedField(1000, epoch))
	}
	return header
}

func fixedField(field protowire.Number, value uint64) []byte {
	return protowire.AppendFixed64(protowire.AppendTag(nil, field, protowire.Fixed64Type), value)
}

func messageField(field protowire.Number, fields ...[]byte) []byte {
	return protowire.AppendBytes(protowire.AppendTag(nil, field, protowire.BytesType), slices.Concat(fields...))
}

// admit applies the member's faults to a call.
func (m *member) admit(ctx context.Context) error {
	m.mu.Lock()
	isFrozen, isCutOff := m.isFrozen, m.isCutOff
	m.mu.Unlock()

	if isFrozen {
		<-ctx.Done()
		return ctx.Err()
	}
	if isCutOff && requiresLeader(ctx) {
		return rpctypes.ErrGRPCNoLeader
	}
	return nil
}

func requiresLeader(ctx context.Context) bool {
	return len(metadata.ValueFromIncomingContext(ctx, rpctypes.MetadataRequireLeaderKey)) > 0
}

func (m *member) Authenticate(ctx context.Context, request *pb.AuthenticateRequest) (*pb.AuthenticateResponse, error) {
	if err := m.admit(ctx); err != nil {
		return nil, err
	}
	time.Sleep(50 * time.Millisecond)

	m.mu.Lock()
	defer m.mu.Unlock()
	m.logins++
	if request.Password != m.password {
		return nil, rpctypes.ErrGRPCAuthFailed
	}
	return &pb.AuthenticateResponse{Token: "token"}, nil
}

func (m *member) Status(ctx context.Context, _ *pb.StatusRequest) (*pb.StatusResponse, error) {
	return &pb.StatusResponse{Header: m.header(0), Version: m.version}, m.admit(ctx)
}

// introspect serves Stentor's introspection.proto, and has its numbers.
func (m *member) introspect(_ any, call grpc.ServerStream) error {
	method, _ := grpc.Method(call.Context())
	answer := map[string]func(*emptypb.Empty) []byte{
		"/stentor.introspection.v1.Introspection/Origin": m.origin,
		"/stentor.introspection.v1.Introspection/Epochs": m.listEpochs,
	}[method]
	if m.version != stentor || answer == nil {
		return status.Error(codes.Unimplemented, "unknown service")
	}
	request, response := new(emptypb.Empty), new(emptypb.Empty)
	if err := call.RecvMsg(request); err != nil {
		return err
	}

	m.mu.Lock()
	setUnknown(response, answer(request))
	m.mu.Unlock()
	return call.SendMsg(response)
}

func (m *member) origin(request *emptypb.Empty) []byte {
	if unknownNumber(request, 1) != m.id {
		return nil
	}
	return slices.Concat(fixedField(1, m.id), fixedField(2, m.predecessor.cluster), varintField(3, uint64(m.predecessor.revision)))
}

func (m *member) listEpochs(request *emptypb.Empty) []byte {
	m.epochCalls++
	fields := messageField(1, varintField(1, m.id), varintField(2, m.memberID), varintField(3, uint64(m.revision)))
	for i, epoch := range m.epochs {
		if i+1 == len(m.epochs) || m.epochs[i+1].after >= int64(unknownNumber(request, 1)) {
			fields = append(fields, messageField(2, fixedField(1, epoch.id), varintField(2, uint64(epoch.after)))...)
		}
	}
	for _, skip := range m.skips {
		fields = append(fields, messageField(3, varintField(1, uint64(skip.after)), varintField(2, uint64(skip.to)))...)
	}
	return fields
}

func (m *member) Range(ctx context.Context, request *pb.RangeRequest) (*pb.RangeResponse, error) {
	if err := m.admit(ctx); err != nil {
		return nil, err
	}
	m.mu.Lock()
	onRange := m.onRange
	m.mu.Unlock()
	if onRange != nil {
		if err := onRange(request); err != nil {
			return nil, err
		}
	}

	m.mu.Lock()
	defer m.mu.Unlock()
	at := request.Revision
	switch {
	case m.isDenied:
		return nil, rpctypes.ErrGRPCPermissionDenied
	case at == 0:
		at = m.revision
	case at > m.revision:
		return nil, rpctypes.ErrGRPCFutureRev
	case at < m.compacted, m.isSkipped(at):
		return nil, rpctypes.ErrGRPCCompacted
	}
	if request.MinModRevision != 0 && request.MaxModRevision == 0 {
		m.scans++
	}

	response := &pb.RangeResponse{Header: m.headerWithEpoch(m.revision, unknownNumber(request, 1000) == 1)}
	for _, event := range lastOfEachKey(m.events(keyRange{string(request.Key), string(request.RangeEnd)}, 0, at)) {
		if event.Type == mvccpb.DELETE {
			continue
		}
		response.Count++
		switch {
		case request.CountOnly || event.Kv.ModRevision < request.MinModRevision:
		case request.MaxModRevision != 0 && event.Kv.ModRevision > request.MaxModRevision:
		case request.Limit > 0 && len(response.Kvs) == int(request.Limit):
			response.More = true
		default:
			response.Kvs = append(response.Kvs, event.Kv)
		}
	}
	return response, nil
}

// eventsPerResponse makes even a short backlog take several responses.
const eventsPerResponse = 2

type fakeWatcher struct {
	keys            keyRange
	start, reached  int64
	wantsNetChanges bool
}

// A fakeStream is the state of a call of Watch.
type fakeStream struct {
	*member
	active        map[int64]*fakeWatcher
	held          []*pb.WatchResponse
	wantsProgress bool
	wantsEpochs   bool
}

func (s *fakeStream) header(revision int64) *pb.ResponseHeader {
	return s.headerWithEpoch(revision, s.wantsEpochs)
}

func (m *member) Watch(call pb.Watch_WatchServer) error {
	ctx := call.Context()
	if err := m.admit(ctx); err != nil {
		return err
	}
	if m.version == stentor {
		call.SendHeader(metadata.Pairs("stentor-server", "true"))
	}

	s := &fakeStream{member: m, active: map[int64]*fakeWatcher{}}
	s.wantsEpochs = slices.Contains(metadata.ValueFromIncomingContext(ctx, "stentor-with-epoch"), "true")
	var breaks int
	m.edit(func() { m.streams, breaks = m.streams+1, m.breaks })
	defer m.edit(func() { m.watchers -= len(s.active) })

	requests := make(chan *pb.WatchRequest)
	go func() {
		for request, err := call.Recv(); err == nil; request, err = call.Recv() {
			select {
			case requests <- request:
			case <-ctx.Done():
			}
		}
	}()

	var request *pb.WatchRequest
	for {
		if err := m.admit(ctx); err != nil {
			return err
		}
		m.mu.Lock()
		changed, onSend, isBroken := m.changed, m.onSend, m.breaks != breaks
		responses := s.answer(request)
		if !m.isCutOff {
			responses = append(responses, s.due()...)
		}
		m.mu.Unlock()
		if isBroken {
			return errBroken
		}

		for _, response := range responses {
			if onSend != nil {
				if err := onSend(response); err != nil {
					return err
				}
			}
			if err := call.Send(response); err != nil {
				return err
			}
		}

		select {
		case request = <-requests:
		case <-changed:
			request = nil
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// answer returns the immediate responses to a request.
func (s *fakeStream) answer(request *pb.WatchRequest) []*pb.WatchResponse {
	response := &pb.WatchResponse{Header: s.header(s.revision), WatchId: -1}
	create, cancel := request.GetCreateRequest(), request.GetCancelRequest()
	switch {
	case request == nil:
		return nil

	case create != nil && create.StartRevision < 0:
		response.Created, response.Canceled = true, true
	case create != nil && s.isDenied:
		response.Created, response.Canceled = true, true
		response.CancelReason = rpctypes.ErrGRPCPermissionDenied.Error()
	case create != nil:
		response.Created, response.WatchId = true, create.WatchId
		s.watchers++
		s.active[create.WatchId] = &fakeWatcher{
			keys:            keyRange{string(create.Key), string(create.RangeEnd)},
			start:           create.StartRevision,
			reached:         create.StartRevision - 1,
			wantsNetChanges: s.version == stentor && unknownNumber(create, 1000) == 1,
		}
		held := s.held
		s.held = nil
		return append([]*pb.WatchResponse{response}, held...)

	case cancel != nil:
		response.Canceled, response.WatchId = true, cancel.WatchId
		s.remove(cancel.WatchId)

	case s.holdsProgress:
		s.held = append(s.held, response)
		return nil
	default:
		s.progressRequests++
		s.wantsProgress = true
		return nil
	}
	return []*pb.WatchResponse{response}
}

func (s *fakeStream) remove(id int64) {
	if s.active[id] != nil {
		delete(s.active, id)
		s.watchers--
	}
}

// isLost reports whether an event is a delete that old versions of etcd discard
// with the revisions before it.
func (s *fakeStream) isLost(event *mvccpb.Event) bool {
	return s.version == oldEtcd && event.Type == mvccpb.DELETE && event.Kv.ModRevision == s.compacted
}

// due returns the responses that bring all watchers up to date.
func (s *fakeStream) due() (responses []*pb.WatchResponse) {
	for id, w := range s.active {
		add := func(revision int64, gapPart uint64, events ...*mvccpb.Event) *pb.WatchResponse {
			response := &pb.WatchResponse{Header: s.header(revision), WatchId: id, Events: events}
			if gapPart != 0 {
				setUnknown(response, protowire.AppendVarint(protowire.AppendTag(nil, 1000, protowire.VarintType), gapPart))
			}
			responses = append(responses, response)
			return response
		}

		end := s.compacted - 1
		if s.isSkipped(w.reached) || w.reached < end && (!w.wantsNetChanges || s.hasNoGaps) {
			response := add(0, 0)
			response.Canceled, response.CompactRevision = true, max(s.compacted, w.start)
			s.remove(id)
			continue
		}
		if w.reached < end {
			add(w.reached, 1)
			for _, event := range lastOfEachKey(s.events(w.keys, w.reached, end)) {
				add(w.reached, 2, event)
			}
			add(end, 3)
			w.reached = end
		}

		events := slices.DeleteFunc(s.events(w.keys, w.reached, s.revision), s.isLost)
		for len(events) > 0 {
			n := min(eventsPerResponse, len(events))
			for n < len(events) && events[n].Kv.ModRevision == events[n-1].Kv.ModRevision {
				n++
			}
			add(s.revision, 0, events[:n]...)
			events = events[n:]
		}
		w.reached = max(w.reached, s.revision)

		// etcd ignores the request while a watcher waits for its first revision.
		s.wantsProgress = s.wantsProgress && (s.version == stentor || w.start <= s.revision)
	}

	if s.wantsProgress {
		s.wantsProgress = false
		responses = append(responses, &pb.WatchResponse{Header: s.header(s.revision), WatchId: -1})
	}
	return responses
}
