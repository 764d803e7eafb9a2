package follow

import (
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
)

// Config says how to reach a cluster. Only Endpoints is required.
type Config struct {
	// Endpoints are the addresses of the members, as HOST:PORT, or as URLs with http or https. They are tried in this
	// order, so shuffle them to spread a large fleet over the members.
	Endpoints []string
	// TLS applies to https, and makes that the scheme of the endpoints that have none.
	TLS *tls.Config

	// User and Password are exchanged for a token, again whenever that has expired. Without a user or a token, the server
	// takes the user from the client's certificate.
	User, Password string
	// Token is a signed token to use instead of a user. It isn't renewed.
	Token string

	// AcceptReplacedCluster makes every cluster count as related to the position's. The keys of a wrong endpoint, or of
	// a cluster that has lost its data, can then replace yours.
	AcceptReplacedCluster bool

	// OnError is called with the reason for each reconnect, on the goroutine of the loop. The error may wrap a
	// [*ServerError], and never contains a position. To give up, cancel the loop's context. By default, errors are logged
	// with [log/slog].
	OnError func(error)
}

// ConfigFromEnv returns the configuration in the variables that stentorctl reads. Empty variables count as unset.
//
//   - ETCDCTL_ENDPOINTS has the endpoints, separated by commas. The default is 127.0.0.1:2379.
//   - ETCDCTL_CERT_DIR is a directory with ca.crt, tls.crt and tls.key. ETCDCTL_CACERT, ETCDCTL_CERT and ETCDCTL_KEY
//     name single files, and take precedence.
//   - ETCDCTL_INSECURE_TRANSPORT=false turns TLS on without any of these files. ETCDCTL_INSECURE_SKIP_TLS_VERIFY=true
//     accepts any server, and is for tests only.
//   - ETCDCTL_USER is NAME:PASSWORD, or the name that belongs to ETCDCTL_PASSWORD. ETCDCTL_AUTH_JWT_TOKEN replaces both.
//
// The client's certificate is read again for each connection, so renewing it needs no restart. Replacing the CA does.
func ConfigFromEnv() (Config, error) {
	config := Config{
		Endpoints: strings.Split(cmp.Or(os.Getenv("ETCDCTL_ENDPOINTS"), "127.0.0.1:2379"), ","),
		Token:     os.Getenv("ETCDCTL_AUTH_JWT_TOKEN"),
	}

	var err error
	if config.Token == "" {
		if config.User, config.Password, err = userFromEnv(); err != nil {
			return Config{}, err
		}
	}
	if config.TLS, err = tlsFromEnv(config.Endpoints); err != nil {
		return Config{}, err
	}
	return config, nil
}

func userFromEnv() (name, password string, err error) {
	name, password = os.Getenv("ETCDCTL_USER"), os.Getenv("ETCDCTL_PASSWORD")
	if name == "" || password != "" {
		return name, password, nil
	}

	name, password, hasPassword := strings.Cut(name, ":")
	if !hasPassword {
		return "", "", errors.New("ETCDCTL_USER has no password: set ETCDCTL_PASSWORD")
	}
	return name, password, nil
}

// tlsFromEnv returns nil if neither the variables nor the endpoints ask for TLS.
func tlsFromEnv(endpoints []string) (*tls.Config, error) {
	ca := fileFromEnv("ETCDCTL_CACERT", "ca.crt")
	certificate := fileFromEnv("ETCDCTL_CERT", "tls.crt")
	key := fileFromEnv("ETCDCTL_KEY", "tls.key")
	if (certificate == "") != (key == "") {
		return nil, errors.New("set both ETCDCTL_CERT and ETCDCTL_KEY, or neither")
	}
	allowsPlainText, err := boolFromEnv("ETCDCTL_INSECURE_TRANSPORT", true)
	if err != nil {
		return nil, err
	}
	skipsVerify, err := boolFromEnv("ETCDCTL_INSECURE_SKIP_TLS_VERIFY", false)
	if err != nil {
		return nil, err
	}

	hasHTTPS := slices.ContainsFunc(endpoints, func(endpoint string) bool { return strings.HasPrefix(endpoint, "https://") })
	if ca == "" && certificate == "" && allowsPlainText && !hasHTTPS {
		return nil, nil
	}

	config := &tls.Config{InsecureSkipVerify: skipsVerify}
	if ca != "" {
		if config.RootCAs, err = loadAuthorities(ca); err != nil {
			return nil, err
		}
	}
	if certificate != "" {
		// Load the files now too, so that a wrong path fails at the start.
		if _, err := loadIdentity(certificate, key); err != nil {
			return nil, err
		}
		config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			return loadIdentity(certificate, key)
		}
	}
	return config, nil
}

// fileFromEnv returns the path in a variable, or else that of the file in ETCDCTL_CERT_DIR, or else "".
func fileFromEnv(variable, file string) string {
	path, dir := os.Getenv(variable), os.Getenv("ETCDCTL_CERT_DIR")
	if path == "" && dir != "" {
		return filepath.Join(dir, file)
	}
	return path
}

func boolFromEnv(variable string, fallback bool) (bool, error) {
	text := os.Getenv(variable)
	if text == "" {
		return fallback, nil
	}

	value, err := strconv.ParseBool(text)
	if err != nil {
		return false, fmt.Errorf("%s must be true or false: %w", variable, err)
	}
	return value, nil
}

func loadAuthorities(file string) (*x509.CertPool, error) {
	pem, err := os.ReadFile(file)
	if err != nil {
		return nil, fmt.Errorf("cannot read the CA's certificate: %w", err)
	}

	authorities := x509.NewCertPool()
	if !authorities.AppendCertsFromPEM(pem) {
		return nil, fmt.Errorf("%s has no certificate in PEM format", file)
	}
	return authorities, nil
}

func loadIdentity(certificate, key string) (*tls.Certificate, error) {
	identity, err := tls.LoadX509KeyPair(certificate, key)
	if err != nil {
		return nil, fmt.Errorf("cannot load the certificate %s: %w", certificate, err)
	}
	return &identity, nil
}

// baseURLs returns the endpoints with their schemes. It drops duplicates, which would count twice towards a majority.
func (c Config) baseURLs() ([]string, error) {
	if len(c.Endpoints) == 0 {
		return nil, errors.New("the configuration has no endpoints")
	}
	scheme := "http://"
	if c.TLS != nil {
		scheme = "https://"
	}

	var bases []string
	for _, endpoint := range c.Endpoints {
		base := strings.TrimSuffix(strings.TrimSpace(endpoint), "/")
		if !strings.Contains(endpoint, "://") {
			base = scheme + base
		}

		parsed, err := url.Parse(base)
		if err != nil || parsed.Host == "" || (parsed.Scheme != "http" && parsed.Scheme != "https") {
			return nil, fmt.Errorf("the endpoint %q is invalid: use HOST:PORT, or a URL with http or https", endpoint)
		}
		if !slices.Contains(bases, base) {
			bases = append(bases, base)
		}
	}
	return bases, nil
}
