// Package embed replaces etcd's package of the same name, with which the tests of Kubernetes start their servers.
// It runs the program in the environment variable STENTOR_TEST_SERVER instead. If STENTOR_TEST_JOURNAL has the URL of a
// database, each server is a cluster in it. If STENTOR_TEST_AFTER_SKIP is set, each server has skipped revisions.
package embed

import (
	"bufio"
	"context"
	"crypto/sha256"
	"fmt"
	"io"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
)

// Config contains the settings that the tests use.
type Config struct {
	Name, Dir, InitialCluster             string
	ListenClientUrls, AdvertiseClientUrls []url.URL
	ListenPeerUrls, AdvertisePeerUrls     []url.URL
	ClientTLSInfo                         transport.TLSInfo
	WatchProgressNotifyInterval           time.Duration
	QuotaBackendBytes                     int64
	UnsafeNoFsync                         bool
	ZapLoggerBuilder                      any
}

func NewConfig() *Config {
	return &Config{Name: "kubernetes", WatchProgressNotifyInterval: 10 * time.Minute}
}

func (c *Config) InitialClusterFromName(name string) string {
	return name + "=" + c.AdvertisePeerUrls[0].String()
}

// NewZapLoggerBuilder returns nil, because the server is a separate process with its own log.
func NewZapLoggerBuilder(any) any { return nil }

func (c *Config) flags() []string {
	client, peer := c.ListenClientUrls[0].String(), c.ListenPeerUrls[0].String()
	flags := []string{
		"--name=" + c.Name,
		"--data-dir=" + filepath.Join(c.Dir, "data"),
		"--listen-client-urls=" + client,
		"--advertise-client-urls=" + client,
		"--watch-progress-notify-interval=" + c.WatchProgressNotifyInterval.String(),
		fmt.Sprintf("--quota-backend-bytes=%d", c.QuotaBackendBytes),
		fmt.Sprintf("--unsafe-no-fsync=%t", c.UnsafeNoFsync),
	}
	if journal := os.Getenv("STENTOR_TEST_JOURNAL"); journal != "" {
		directory := sha256.Sum256([]byte(c.Dir))
		flags = append(flags, "--journal="+journal, fmt.Sprintf("--journal-cluster=test-%x", directory[:8]))
	} else {
		flags = append(flags, "--listen-peer-urls="+peer, "--initial-advertise-peer-urls="+peer, "--initial-cluster="+c.InitialCluster)
	}
	if tls := c.ClientTLSInfo; tls.CertFile != "" {
		flags = append(flags, "--cert-file="+tls.CertFile, "--key-file="+tls.KeyFile, "--trusted-ca-file="+tls.TrustedCAFile)
	}
	return flags
}

// Etcd is a running server.
type Etcd struct {
	Server *Server
	ended  chan error
}

// Server provides the server's URLs, and stops it.
type Server struct {
	kill context.CancelFunc
	urls []string
}

// StartEtcd starts a server and waits until it is ready.
func StartEtcd(c *Config) (*Etcd, error) {
	if os.Getenv("STENTOR_TEST_JOURNAL") != "" {
		create := exec.Command(os.Getenv("STENTOR_TEST_SERVER"), append([]string{"journal", "create"}, c.flags()...)...)
		if output, err := create.CombinedOutput(); err != nil {
			return nil, fmt.Errorf("cannot create the journal: %v: %s", err, output)
		}
	}
	etcd, err := start(c)
	if err != nil || os.Getenv("STENTOR_TEST_AFTER_SKIP") == "" {
		return etcd, err
	}
	etcd.Close()
	return StartAfterReboot(c)
}

// StartAfterReboot starts a server that has run before, as if its machine had been rebooted.
func StartAfterReboot(c *Config) (*Etcd, error) {
	if err := os.Remove(filepath.Join(c.Dir, "data", "member", "boot")); err != nil {
		return nil, err
	}
	return start(c)
}

func start(c *Config) (*Etcd, error) {
	running, kill := context.WithCancel(context.Background())
	etcd := &Etcd{&Server{kill, []string{c.ListenClientUrls[0].String()}}, make(chan error, 1)}
	process := exec.CommandContext(running, os.Getenv("STENTOR_TEST_SERVER"), c.flags()...)
	log, output := io.Pipe()
	process.Stderr = output
	// The kernel kills the server when the test process ends.
	process.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	go func() {
		// The signal is sent when the thread that has started the process ends.
		runtime.LockOSThread()
		err := process.Run()
		if running.Err() == nil {
			etcd.ended <- fmt.Errorf("the server has ended unexpectedly: %v", err)
		}
		close(etcd.ended)
		output.Close()
	}()
	var said strings.Builder
	for lines := bufio.NewScanner(log); lines.Scan(); {
		if strings.Contains(lines.Text(), "ready to serve client requests") {
			go io.Copy(io.Discard, log)
			return etcd, nil
		}
		fmt.Fprintln(&said, lines.Text())
	}
	return nil, fmt.Errorf("%w\n%s", <-etcd.ended, &said)
}

// Close stops the server and waits for its end, so that its directory can be removed.
func (e *Etcd) Close() {
	e.Server.Stop()
	<-e.ended
}

// Err receives an error if the server ends before Close is called.
func (e *Etcd) Err() <-chan error { return e.ended }

func (s *Server) Stop() { s.kill() }

func (s *Server) Cluster() *Server { return s }

func (s *Server) ClientURLs() []string { return s.urls }

// ReadyNotify returns a closed channel, because StartEtcd has already waited.
func (s *Server) ReadyNotify() <-chan struct{} {
	ready := make(chan struct{})
	close(ready)
	return ready
}
