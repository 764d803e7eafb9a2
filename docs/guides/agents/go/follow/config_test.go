package follow

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// clientFromEnv returns the client for these variables, which are given as NAME=VALUE without ETCDCTL_.
func clientFromEnv(t *testing.T, variables ...string) (*Client, error) {
	for _, variable := range os.Environ() {
		if name, _, _ := strings.Cut(variable, "="); strings.HasPrefix(name, "ETCDCTL_") {
			t.Setenv(name, "")
		}
	}
	for _, variable := range variables {
		name, value, _ := strings.Cut(variable, "=")
		t.Setenv("ETCDCTL_"+name, value)
	}

	config, err := ConfigFromEnv()
	if err != nil {
		return nil, err
	}
	return New(config)
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// writeCertificates fills a directory like `stentorctl cert`, with a certificate that is its own CA.
func writeCertificates(t *testing.T, dir, user string) {
	public, private, err := ed25519.GenerateKey(nil)
	check(t, err)
	template := &x509.Certificate{Subject: pkix.Name{CommonName: user}}
	certificate, err := x509.CreateCertificate(rand.Reader, template, template, public, private)
	check(t, err)
	key, err := x509.MarshalPKCS8PrivateKey(private)
	check(t, err)

	for file, block := range map[string]*pem.Block{
		"ca.crt":  {Type: "CERTIFICATE", Bytes: certificate},
		"tls.crt": {Type: "CERTIFICATE", Bytes: certificate},
		"tls.key": {Type: "PRIVATE KEY", Bytes: key},
	} {
		check(t, os.WriteFile(filepath.Join(dir, file), pem.EncodeToMemory(block), 0o600))
	}
}

func TestEndpointsWithoutASchemeUseTLSIfAnythingAsksForIt(t *testing.T) {
	dir := t.TempDir()
	writeCertificates(t, dir, "agent")

	for _, test := range []struct {
		variables []string
		want      string
	}{
		{nil, "http://127.0.0.1:2379"},
		{[]string{"ENDPOINTS=a:1, b:1,http://a:1/"}, "http://a:1 http://b:1"},
		{[]string{"ENDPOINTS=a:1,https://b:1"}, "https://a:1 https://b:1"},
		{[]string{"ENDPOINTS=a:1,http://b:1", "CERT_DIR=" + dir}, "https://a:1 http://b:1"},
		{[]string{"ENDPOINTS=a:1", "CACERT=" + dir + "/ca.crt"}, "https://a:1"},
		{[]string{"ENDPOINTS=a:1", "INSECURE_TRANSPORT=false"}, "https://a:1"},
	} {
		client, err := clientFromEnv(t, test.variables...)
		check(t, err)
		expect(t, strings.Join(test.variables, " "), strings.Join(client.endpoints, " "), test.want)
	}
}

func TestTheUserComesFromTheVariables(t *testing.T) {
	for variables, want := range map[string][3]string{
		"USER=n:a:b":                {"n", "a:b", ""},
		"USER=n PASSWORD=a:b":       {"n", "a:b", ""},
		"USER=n:a AUTH_JWT_TOKEN=t": {"", "", "t"},
	} {
		client, err := clientFromEnv(t, strings.Fields(variables)...)
		check(t, err)
		expect(t, variables, [3]string{client.config.User, client.config.Password, client.config.Token}, want)
	}
}

func TestMistakesFailAtTheStart(t *testing.T) {
	dir := t.TempDir()
	writeCertificates(t, dir, "agent")

	for want, variables := range map[string][]string{
		"set ETCDCTL_PASSWORD":        {"USER=n"},
		"set both":                    {"CERT=tls.crt"},
		"must be true or false":       {"INSECURE_TRANSPORT=no"},
		`endpoint "" is invalid`:      {"ENDPOINTS=a:1,"},
		`"unix://a" is invalid`:       {"ENDPOINTS=unix://a"},
		"missing/ca.crt":              {"CERT_DIR=missing"},
		"tls.key has no certificate":  {"CERT_DIR=" + dir, "CACERT=" + dir + "/tls.key"},
		"cannot load the certificate": {"CERT_DIR=" + dir, "KEY=missing"},
	} {
		if _, err := clientFromEnv(t, variables...); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: got the error %v, want one with %q", variables, err, want)
		}
	}
}

func TestARenewedCertificateNeedsNoRestart(t *testing.T) {
	dir := t.TempDir()
	writeCertificates(t, dir, "old")
	client, err := clientFromEnv(t, "CERT_DIR="+dir)
	check(t, err)

	writeCertificates(t, dir, "renewed")
	identity, err := client.transport.TLSClientConfig.GetClientCertificate(nil)
	check(t, err)
	expect(t, "user", identity.Leaf.Subject.CommonName, "renewed")
}
