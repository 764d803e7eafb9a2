package follow

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"reflect"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

// These tests run on the fake clock of testing/synctest, with connections in memory. The agent runs against real
// clusters in crates/testing/e2e/tests/agents.

const (
	streaming = "HTTP/1.1 200 OK\r\n\r\n"
	heartbeat = "event: heartbeat\ndata: {}\n\n"
	putA      = "event: put\ndata: {\"key\":\"YQ==\",\"value\":\"/wA=\",\"version\":1,\"revision\":2}\n\n"
	expired   = "HTTP/1.1 401 Unauthorized\r\n\r\n" + `{"code":16,"message":"etcdserver: invalid auth token"}`
	denied    = "HTTP/1.1 403 Forbidden\r\n\r\n" + `{"code":7,"message":"etcdserver: permission denied"}`
	// A response that ends with this leaves its connection open.
	silence = "(silence)"
)

func reset(position string) string {
	return fmt.Sprintf("event: reset\ndata: {\"cause\":\"history_reset\",\"position\":%q}\n\n", position)
}

func synced(position string) string {
	return fmt.Sprintf("event: synced\nid: %s\ndata: {\"revision\":7}\n\n", position)
}

func offer(cluster string) string {
	return "HTTP/1.1 409 Conflict\r\n\r\n" + fmt.Sprintf(`{"code":10,"message":"another cluster","successor":%q}`, cluster)
}

func token(text string) string {
	return streaming + fmt.Sprintf(`{"token":%q}`, text)
}

// An exchange is the summary of a request that a test expects, and its response.
type exchange struct{ request, response string }

// summary returns the host and the path of a request, followed by those of its variable parts that aren't empty.
func summary(request *http.Request) string {
	body, _ := io.ReadAll(request.Body)
	text := request.Host + request.URL.Path
	for _, part := range [][2]string{
		{"from", request.Header.Get("Last-Event-ID")},
		{"token", request.Header.Get("Authorization")},
		{"successor", request.URL.Query().Get("successor")},
		{"body", string(body)},
	} {
		if part[1] != "" {
			text += " " + part[0] + "=" + part[1]
		}
	}
	return text
}

// A script plays the servers. It cancels its context when the client connects after the last exchange.
type script struct {
	*Client
	ctx      context.Context
	urls     []string
	dialedAt []time.Time
	errors   []error
	closed   atomic.Int32
}

func newScript(t *testing.T, config Config, exchanges ...exchange) *script {
	ctx, cancel := context.WithCancel(t.Context())
	s := &script{ctx: ctx}
	config.OnError = func(err error) { s.errors = append(s.errors, err) }
	client, err := New(config)
	if err != nil {
		t.Fatal(err)
	}

	s.Client = client
	s.transport = newTransport(nil, func(context.Context, string, string) (net.Conn, error) {
		if len(exchanges) == 0 {
			cancel()
			return nil, context.Canceled
		}
		near, far := net.Pipe()
		go s.respond(t, far, exchanges[0])
		exchanges = exchanges[1:]
		s.dialedAt = append(s.dialedAt, time.Now())
		return near, nil
	})
	s.transport.Proxy = nil

	t.Cleanup(func() {
		if len(exchanges) > 0 {
			t.Errorf("these requests never came: %q", exchanges)
		}
	})
	return s
}

func (s *script) respond(t *testing.T, conn net.Conn, expected exchange) {
	defer s.closed.Add(1)
	defer conn.Close()
	request, err := http.ReadRequest(bufio.NewReader(conn))
	if err != nil {
		t.Error(err)
		return
	}
	s.urls = append(s.urls, request.URL.String())
	if got := summary(request); got != expected.request {
		t.Errorf("request %d is %q, want %q", len(s.urls), got, expected.request)
	}

	response, staysOpen := strings.CutSuffix(expected.response, silence)
	// Each event is a write of its own, which waits until the client reads it.
	for piece := range strings.SplitAfterSeq(response, "\n\n") {
		io.WriteString(conn, piece)
	}
	if staysOpen {
		io.Copy(io.Discard, conn)
	}
}

// kinds follows a range until the script ends, and returns the kinds of its updates.
func (s *script) kinds(saved Position) []Kind {
	var kinds []Kind
	for update := range s.Follow(s.ctx, Prefix("/"), saved) {
		kinds = append(kinds, update.Kind)
	}
	return kinds
}

func endpoints(hosts ...string) Config {
	return Config{Endpoints: hosts}
}

func expect[T any](t *testing.T, what string, got, want T) {
	t.Helper()
	if !reflect.DeepEqual(got, want) {
		t.Errorf("%s: got %+v, want %+v", what, got, want)
	}
}

func TestEventsBecomeUpdates(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newScript(t, endpoints("a"), exchange{"a/watch", streaming + heartbeat + reset("p0") + putA + synced("p1") +
			"event: gap\ndata: {\"after\":7}\n\n" +
			"event: of_a_later_version\ndata: {}\n\n" +
			"event: delete\ndata: {\"key\":\"YQ==\",\"revision\":9}\n\n" +
			"event: checkpoint\ndata: {\"position\":\"p2\"}\n\n"})

		expect(t, "updates", slices.Collect(s.Follow(s.ctx, Prefix("/"), "")), []Update{
			{Kind: Reset, Position: "p0", Cause: HistoryReset},
			{Kind: Put, Key: []byte("a"), Value: []byte{0xff, 0}, Revision: 2},
			{Kind: Synced, Position: "p1", Revision: 7},
			{Kind: Gap, Revision: 7},
			{Kind: Delete, Key: []byte("a"), Revision: 9},
			{Kind: Checkpoint, Position: "p2"},
		})
	})
}

func TestTheURLHasTheRangeButNoPosition(t *testing.T) {
	for keys, want := range map[Range]string{
		Prefix("/a b&\xff"): "prefix=%2Fa+b%26%FF",
		Key("a"):            "key=a",
		Between("a", "c"):   "key=a&range_end=c",
	} {
		synctest.Test(t, func(t *testing.T) {
			config := Config{Endpoints: []string{"a"}, AcceptReplacedCluster: true}
			s := newScript(t, config, exchange{"a/watch from=saved", streaming})
			for range s.Follow(s.ctx, keys, "saved") {
			}
			expect(t, "URLs", s.urls, []string{"/watch?" + want + "&accept_replaced_cluster=true&encoding=base64&successor="})
		})
	}
}

func TestAnInterruptedResetContinues(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		listed := "event: listed\ndata: {\"continuation\":\"c1\"}\n\n"
		unfinished := strings.TrimSuffix(synced("lost"), "\n")
		s := newScript(t, endpoints("a", "b"),
			exchange{"a/watch from=saved", streaming + reset("p0")},
			exchange{"b/watch from=p0", streaming + reset("p0") + putA + listed + unfinished},
			exchange{"a/watch from=c1", streaming + putA + synced("p1")},
			exchange{"b/watch from=p1", streaming})

		expect(t, "updates", s.kinds("saved"), []Kind{Reset, Reset, Put, Put, Synced})
	})
}

func TestRefusalsAreReportedAndRetried(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newScript(t, endpoints("a"),
			exchange{"a/watch", denied},
			exchange{"a/watch", "HTTP/1.1 502 Bad Gateway\r\n\r\n<html>"},
			exchange{"a/watch", "HTTP/1.1 307 Temporary Redirect\r\nLocation: http://b/watch\r\n\r\n"},
			exchange{"a/watch", streaming + synced("p1") + "event: error\ndata: {\"code\":14,\"message\":\"no leader\"}\n\n"})

		expect(t, "updates", s.kinds(""), []Kind{Synced})
		expect(t, "errors", errors.Join(s.errors...).Error(), `http://a: etcdserver: permission denied
http://a: the status is 502 Bad Gateway, and the response isn't one of Stentor's
http://a: the status is 307 Temporary Redirect, and the response isn't one of Stentor's
http://a: no leader`)
		expect(t, "the first error has its code", hasCode(s.errors[0], 7), true)
	})
}

func TestASuccessorIsNamedOnceMostEndpointsHaveOfferedIt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		// A heartbeat doesn't prove that the own cluster serves, so it must not make the offer of a count as a copy's.
		lateOffer := streaming + heartbeat + "event: error\ndata: {\"code\":10,\"message\":\"no\",\"successor\":\"b0\"}\n\n"
		s := newScript(t, endpoints("a", "b"),
			exchange{"a/watch from=saved", offer("b0")},
			exchange{"b/watch from=saved", streaming + silence},
			exchange{"a/watch from=saved", offer("b0")},
			exchange{"b/watch from=saved", lateOffer},
			exchange{"a/watch from=saved successor=b0", streaming + reset("p0") + synced("p1")},
			exchange{"b/watch from=p1", streaming})

		expect(t, "updates", s.kinds("saved"), []Kind{Reset, Synced})
	})
}

func TestARefusedPasswordIsAttributedToACluster(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const login = `a/v3/auth/authenticate body={"name":"n","password":"p"}`
		refused := "HTTP/1.1 400 Bad Request\r\n\r\n" + `{"code":3,"message":"etcdserver: authentication failed"}`
		byOwnCluster := "HTTP/1.1 401 Unauthorized\r\n\r\n" + `{"code":16,"message":"no","own_cluster":true}`
		s := newScript(t, Config{Endpoints: []string{"a"}, User: "n", Password: "p"},
			exchange{login, refused},
			exchange{"a/watch from=saved token=refused", byOwnCluster})
		s.kinds("saved")

		var refusal *ServerError
		expect(t, "attribution", errors.As(s.errors[0], &refusal) && refusal.Code == 3 && refusal.OwnCluster, true)
	})
}

func TestATokenIsKeptUntilItExpires(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const login = `/v3/auth/authenticate body={"name":"n","password":"p"}`
		authIsOff := "HTTP/1.1 400 Bad Request\r\n\r\n" + `{"code":9,"message":"etcdserver: authentication is not enabled"}`
		s := newScript(t, Config{Endpoints: []string{"a", "b"}, User: "n", Password: "p"},
			exchange{"a" + login, token("t1")},
			exchange{"a/watch token=t1", streaming},
			exchange{"b" + login, authIsOff},
			exchange{"b/watch", streaming},
			exchange{"a/watch token=t1", expired},
			exchange{"a" + login, token("t2")},
			exchange{"a/watch token=t2", streaming},
			exchange{"b" + login, token("t3")},
			exchange{"b/watch token=t3", expired},
			exchange{"a/watch token=t2", streaming + synced("p1")})

		expect(t, "updates", s.kinds(""), []Kind{Synced})
	})
}

func TestSilenceEndsAConnection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newScript(t, endpoints("a", "b"),
			exchange{"a/watch", silence},
			exchange{"b/watch", streaming + synced("p1") + silence})

		start := time.Now()
		expect(t, "updates", s.kinds(""), []Kind{Synced})
		expect(t, "time", time.Since(start).Truncate(time.Second), 2*silenceTimeout)
		for _, err := range s.errors {
			expect(t, err.Error()+" is a timeout", errors.Is(err, os.ErrDeadlineExceeded), true)
		}
	})
}

func TestASlowLoopIsNotSilence(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newScript(t, endpoints("a"), exchange{"a/watch", streaming + putA + putA + putA})

		updates := 0
		for range s.Follow(s.ctx, Prefix("/"), "") {
			updates++
			time.Sleep(2 * silenceTimeout)
		}
		expect(t, "updates", updates, 3)
	})
}

func TestPausesGrowUntilThereIsProgress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		exchanges := slices.Repeat([]exchange{{"a/watch from=p0", streaming + reset("p0")}}, 7)
		exchanges = append(exchanges, exchange{"a/watch from=p0", streaming + synced("p1")}, exchange{"a/watch from=p1", denied})
		s := newScript(t, endpoints("a"), exchanges...)
		s.kinds("p0")

		for i, milliseconds := range []time.Duration{100, 200, 400, 800, 1600, 3000, 3000, 100} {
			limit := milliseconds * time.Millisecond
			if pause := s.dialedAt[i+1].Sub(s.dialedAt[i]); pause < limit/2 || pause >= limit {
				t.Errorf("pause %d is %v, want %v to %v", i, pause, limit/2, limit)
			}
		}
	})
}

func TestLeavingTheLoopEndsTheStream(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newScript(t, endpoints("a"), exchange{"a/watch", streaming + putA + putA + silence})
		for range s.Follow(s.ctx, Prefix("/"), "") {
			break
		}
		synctest.Wait()
		expect(t, "closed connections", s.closed.Load(), 1)
		expect(t, "errors", s.errors, nil)
	})
}

func TestTheContextEndsTheStream(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newScript(t, endpoints("a"), exchange{"a/watch", streaming + silence})
		ctx, cancel := context.WithTimeout(s.ctx, time.Second)
		defer cancel()

		start := time.Now()
		for range s.Follow(ctx, Prefix("/"), "") {
		}
		expect(t, "time", time.Since(start), time.Second)
		expect(t, "errors", s.errors, nil)
	})
}
