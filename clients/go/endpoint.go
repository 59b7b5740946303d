package slotkeeper

import (
	"cmp"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"strconv"
	"strings"
	"time"
)

const maxResponseBytes = 64 << 20

// parseEndpoint returns the URL of an endpoint. Each request carries the token, so one without a scheme uses HTTPS
// unless it stays on this machine.
func parseEndpoint(endpoint string, hasTLSConfig bool) (string, error) {
	// The error does not repeat such an endpoint, which may hold a secret.
	if strings.ContainsAny(endpoint, "@?#") {
		return "", errors.New("slotkeeper: invalid endpoint: it has credentials, a query or a fragment")
	}
	text := endpoint
	if !strings.Contains(text, "://") {
		text = "//" + text
	}
	u, err := url.Parse(text)
	if err == nil && u.Scheme == "" {
		u.Scheme = "https"
		if isLoopback(u.Hostname()) && !hasTLSConfig {
			u.Scheme = "http"
		}
	}
	if err != nil || u.Hostname() == "" || u.Scheme != "http" && u.Scheme != "https" {
		return "", fmt.Errorf("slotkeeper: invalid endpoint %q: expected HOST:PORT, or an http or https URL", endpoint)
	}
	if u.Scheme == "http" && hasTLSConfig {
		return "", fmt.Errorf("slotkeeper: invalid endpoint %q: Config.TLS requires https", endpoint)
	}
	return strings.TrimRight(u.String(), "/"), nil
}

// isLoopback resolves no name, because the answer could be another one at the time of the connection.
func isLoopback(host string) bool {
	ip, err := netip.ParseAddr(host)
	return err == nil && ip.IsLoopback() || strings.EqualFold(host, "localhost")
}

// An api sends requests to the members. It uses no proxy and follows no redirect, so the token goes nowhere else.
type api struct {
	transport   *http.Transport
	clusterPath string
	token       string
}

func newAPI(config Config) (*api, error) {
	token := strings.TrimSpace(config.Token)
	if strings.ContainsFunc(token, func(r rune) bool { return r < ' ' || r > '~' }) {
		return nil, errors.New("slotkeeper: invalid token: expected printable ASCII characters")
	}
	tlsConfig := cmp.Or(config.TLS.Clone(), new(tls.Config))
	// With HTTP/2, a request that times out would leave its dead connection to the next one.
	tlsConfig.NextProtos = []string{"http/1.1"}
	return &api{
		transport: &http.Transport{
			DialContext:         (&net.Dialer{Timeout: connectTimeout}).DialContext,
			TLSClientConfig:     tlsConfig,
			TLSHandshakeTimeout: pollWait + responseTimeout,
			IdleConnTimeout:     maxBackoff,
		},
		clusterPath: "/v1/clusters/" + url.PathEscape(cmp.Or(config.Cluster, "default")),
		token:       token,
	}, nil
}

// A statusError is a response other than 200 and 204.
type statusError struct {
	status     int
	detail     string
	retryAfter time.Duration
}

func (e *statusError) Error() string { return fmt.Sprintf("status %d: %s", e.status, e.detail) }

// send returns the body of the response, or nil for status 204. The target is relative to the cluster's path.
// The timeout limits the time without any data, so a large body may take longer.
func (a *api) send(ctx context.Context, method, endpoint, target string, timeout time.Duration) ([]byte, error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	timer := time.AfterFunc(timeout, func() { cancel(fmt.Errorf("no response within %s", timeout)) })
	defer timer.Stop()

	req, err := http.NewRequestWithContext(ctx, method, endpoint+a.clusterPath+target, nil)
	if err != nil {
		return nil, err
	}
	req.Header.Set("Accept", "application/json")
	req.Header.Set("User-Agent", "slotkeeper-go")
	if a.token != "" {
		req.Header.Set("Authorization", "Bearer "+a.token)
	}
	resp, err := a.transport.RoundTrip(req)
	if errors.As(err, new(tls.RecordHeaderError)) {
		return nil, fmt.Errorf("the server does not use TLS; to send the token unencrypted, write http://%s", req.URL.Host)
	}
	if err != nil {
		return nil, cmp.Or(context.Cause(ctx), err)
	}
	defer resp.Body.Close()

	body, err := io.ReadAll(io.LimitReader(watchedReader{resp.Body, timer, timeout}, maxResponseBytes+1))
	switch {
	case err != nil:
		return nil, cmp.Or(context.Cause(ctx), err)
	case len(body) > maxResponseBytes:
		return nil, fmt.Errorf("the response has more than %d bytes", maxResponseBytes)
	case resp.StatusCode == http.StatusNoContent:
		return nil, nil
	case resp.StatusCode == http.StatusOK:
		return body, nil
	}
	var problem struct {
		Detail string `json:"detail"`
	}
	// A proxy's response has other content, and any response may lack Retry-After.
	_ = json.Unmarshal(body, &problem)
	seconds, _ := strconv.ParseUint(resp.Header.Get("Retry-After"), 10, 16)
	detail := cmp.Or(problem.Detail, http.StatusText(resp.StatusCode))
	return nil, &statusError{resp.StatusCode, detail, time.Duration(seconds) * time.Second}
}

// explain prepares an error for a log or the application. It removes the token, which a server can echo.
func (a *api) explain(endpoint string, err error) error {
	err = fmt.Errorf("%s: %w", endpoint, err)
	if a.token != "" && strings.Contains(err.Error(), a.token) {
		return errors.New(strings.ReplaceAll(err.Error(), a.token, "[token]"))
	}
	return err
}

// A watchedReader restarts a timer before each read.
type watchedReader struct {
	reader  io.Reader
	timer   *time.Timer
	timeout time.Duration
}

func (r watchedReader) Read(p []byte) (int, error) {
	r.timer.Reset(r.timeout)
	return r.reader.Read(p)
}
