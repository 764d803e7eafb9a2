// Package fromenv connects to Stentor or etcd with the environment variables of
// stentorctl and etcdctl.
package fromenv

import (
	"cmp"
	"fmt"
	"os"
	"strconv"
	"strings"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
)

// NewClient creates a client with the settings of [Config].
func NewClient() (*clientv3.Client, error) {
	config, err := Config()
	if err != nil {
		return nil, err
	}
	return clientv3.New(config)
}

// Config reads the endpoints, the user and the certificates from variables such as
// ETCDCTL_ENDPOINTS and ETCDCTL_CERT_DIR. It also sets a keepalive and a backoff
// with which a client recovers from an outage within seconds.
func Config() (clientv3.Config, error) {
	endpoints := cmp.Or(os.Getenv("ETCDCTL_ENDPOINTS"), "127.0.0.1:2379")
	reconnect := backoff.DefaultConfig
	reconnect.MaxDelay = 2 * time.Second
	config := clientv3.Config{
		Endpoints: strings.Fields(strings.ReplaceAll(endpoints, ",", " ")),
		Username:  os.Getenv("ETCDCTL_USER"),
		Password:  os.Getenv("ETCDCTL_PASSWORD"),
		// The package follow logs each fault, which clientv3 would only repeat.
		Logger: zap.NewNop(),
		// Leave a member that has fallen silent. gRPC allows no less than 10 s.
		DialKeepAliveTime:    10 * time.Second,
		DialKeepAliveTimeout: 3 * time.Second,
		// Connect again soon after an outage, however long it was.
		DialOptions: []grpc.DialOption{
			grpc.WithConnectParams(grpc.ConnectParams{Backoff: reconnect, MinConnectTimeout: 5 * time.Second}),
		},
	}
	if config.Password == "" {
		config.Username, config.Password, _ = strings.Cut(config.Username, ":")
	}

	files := transport.TLSInfo{
		TrustedCAFile: fileFromEnv("ETCDCTL_CACERT", "ca.crt"),
		CertFile:      fileFromEnv("ETCDCTL_CERT", "tls.crt"),
		KeyFile:       fileFromEnv("ETCDCTL_KEY", "tls.key"),
	}
	allowsPlainText, err := strconv.ParseBool(cmp.Or(os.Getenv("ETCDCTL_INSECURE_TRANSPORT"), "true"))
	if err != nil {
		return config, fmt.Errorf("ETCDCTL_INSECURE_TRANSPORT: %w", err)
	}
	if files.TrustedCAFile != "" || !files.Empty() || !allowsPlainText || strings.Contains(endpoints, "https://") {
		config.TLS, err = files.ClientConfig()
	}
	return config, err
}

func fileFromEnv(variable, file string) string {
	if dir := os.Getenv("ETCDCTL_CERT_DIR"); dir != "" {
		return cmp.Or(os.Getenv(variable), dir+"/"+file)
	}
	return os.Getenv(variable)
}
