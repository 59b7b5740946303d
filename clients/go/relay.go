package slotkeeper

import (
	"bytes"
	"errors"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptrace"
	"net/http/httputil"
	"net/url"
	"strings"
	"sync/atomic"
	"time"
)

var errMisdirected = errors.New("it does not serve the slot")

func newForwardTransport() *http.Transport {
	return &http.Transport{
		DialContext:         (&net.Dialer{Timeout: connectTimeout}).DialContext,
		TLSHandshakeTimeout: connectTimeout,
		DisableCompression:  true,
		MaxIdleConnsPerHost: 256,
		// A POST fails if the owner closes an idle connection just as it is sent, and some servers do so after 2 s.
		IdleConnTimeout: time.Second,
	}
}

// A relayResult is the outcome of one attempt to forward a request.
type relayResult struct {
	err       error   // nil if the owner's response was passed on
	canRepeat bool    // whether the request has not run, or may run twice
	version   Version // the topology by which the receiver has refused the request
}

// relay sends r to the owner once.
func (w *Worker) relay(rw http.ResponseWriter, r *http.Request, body []byte, to *NotOwnerError) (result relayResult) {
	// A transport that reports no events never counts as connecting, which is the safe side.
	var isConnecting atomic.Bool
	trace := &httptrace.ClientTrace{
		GetConn: func(string) { isConnecting.Store(true) },
		GotConn: func(httptrace.GotConnInfo) { isConnecting.Store(false) },
	}
	hasResponded := false
	proxy := httputil.ReverseProxy{
		Transport:     w.config.Transport,
		FlushInterval: 10 * time.Millisecond,
		ErrorLog:      slog.NewLogLogger(w.cache.log.Handler(), slog.LevelWarn),
		Rewrite: func(p *httputil.ProxyRequest) {
			p.Out.URL = targetURL(w.config.Scheme, to.Owner, p.In)
			setBody(p.Out, body)
			adjustHeader(p.Out.Header, p.In.Header)
			p.Out.Header.Set(forwardedHeader, to.Version.String())
		},
		ModifyResponse: func(resp *http.Response) error {
			if resp.StatusCode == http.StatusMisdirectedRequest {
				if version, err := ParseVersion(resp.Header.Get(versionHeader)); err == nil {
					result.version = version
					return errMisdirected
				}
			}
			hasResponded = true
			// The outer handlers have run on both workers, and their headers must not appear twice.
			for name := range resp.Header {
				rw.Header().Del(name)
			}
			// This keeps the server from guessing a type that the owner has not sent.
			rw.Header()["Content-Type"] = nil
			return nil
		},
		ErrorHandler: func(_ http.ResponseWriter, _ *http.Request, err error) {
			result.err = err
			result.canRepeat = !hasResponded && (err == errMisdirected || isConnecting.Load() || isIdempotent(r.Method))
		},
	}
	proxy.ServeHTTP(rw, r.WithContext(httptrace.WithClientTrace(r.Context(), trace)))
	return result
}

func isIdempotent(method string) bool {
	switch method {
	case http.MethodGet, http.MethodHead, http.MethodOptions, http.MethodPut, http.MethodDelete:
		return true
	}
	return false
}

// targetURL keeps the target as the client has sent it, because an outer handler may have stripped a prefix of r.URL.
func targetURL(scheme, owner string, r *http.Request) *url.URL {
	u, err := url.ParseRequestURI(r.RequestURI)
	if err != nil { // The request has not come from an http.Server.
		u = &url.URL{Path: r.URL.Path, RawPath: r.URL.RawPath, RawQuery: r.URL.RawQuery}
	}
	u.Scheme, u.Host = scheme, owner
	// Only Opaque is sent without new escapes, but it would read "//" as the start of a host.
	if !strings.HasPrefix(u.RawPath, "//") {
		u.Opaque = u.RawPath
	}
	return u
}

func setBody(out *http.Request, body []byte) {
	if len(out.Trailer) == 0 {
		out.ContentLength, out.TransferEncoding = int64(len(body)), nil
	}
	out.Body, out.GetBody = nil, nil
	if out.ContentLength != 0 {
		out.Body = io.NopCloser(bytes.NewReader(body))
		out.GetBody = func() (io.ReadCloser, error) { return io.NopCloser(bytes.NewReader(body)), nil }
	}
}

// adjustHeader makes up for the ways in which net/http treats the headers of a proxy's request.
func adjustHeader(out, in http.Header) {
	// ReverseProxy removes these, but a worker is not the edge of the service.
	for _, name := range []string{"Forwarded", "X-Forwarded-For", "X-Forwarded-Host", "X-Forwarded-Proto"} {
		if values, ok := in[name]; ok {
			out[name] = values
		}
	}
	// Transport repeats a POST that may have run if it finds one of these in its canonical spelling.
	for _, name := range []string{"Idempotency-Key", "X-Idempotency-Key"} {
		if values, ok := out[name]; ok {
			delete(out, name)
			out[strings.ToLower(name)] = values
		}
	}
	// The client has already been told to send its body.
	out.Del("Expect")
}
