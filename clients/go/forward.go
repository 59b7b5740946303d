package slotkeeper

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"time"
)

const (
	forwardedHeader = "Slotkeeper-Forwarded"

	// holdTimeout outlasts the default release timeout of a cluster, and leaves time for the acquisition.
	holdTimeout     = 40 * time.Second
	repeatDelay     = 20 * time.Millisecond
	maxForwardBytes = 16 << 20
)

// Forward returns a handler that runs each request on the owner of its key. If that is this worker, it calls next as
// [Worker.Guard] does, with the ownership in the request's context. Otherwise it sends the request to the owner, and
// streams the response back. The function key may read the request's body.
//
// It holds a request for up to 40 s while the slot changes hands, and then replies with status 503. It replies with 503
// at once if the slot has no owner, with 413 if it would have to forward more than 16 MiB, and with 502 if the
// connection to the owner breaks and the method is not idempotent.
func (w *Worker) Forward(key func(*http.Request) string, next http.Handler) http.Handler {
	return http.HandlerFunc(func(rw http.ResponseWriter, r *http.Request) {
		// The body is replaced below, and a handler must not modify its request.
		r = r.WithContext(r.Context())
		j, failure := w.dispatch(rw, r, readKey(r, key))
		switch {
		case failure != nil:
			http.Error(rw, failure.err.Error(), failure.status)
		case j != nil:
			defer j.end()
			next.ServeHTTP(rw, r.WithContext(context.WithValue(r.Context(), jobKey{}, j)))
		}
	})
}

// A failure is a response of the worker itself.
type failure struct {
	status int
	err    error
}

// dispatch returns a job if the request is to run here, and nothing if it has passed the owner's response on.
func (w *Worker) dispatch(rw http.ResponseWriter, r *http.Request, key string) (*job, *failure) {
	hold, cancel := context.WithTimeout(r.Context(), w.hold)
	defer cancel()

	var version Version
	forwarded := r.Header.Values(forwardedHeader)
	if len(forwarded) > 0 {
		var err error
		if version, err = ParseVersion(forwarded[0]); err != nil {
			return nil, &failure{http.StatusBadRequest, fmt.Errorf("%w in the header %s", err, forwardedHeader)}
		}
	}
	for body := []byte(nil); ; {
		j, err := w.begin(hold, key, version)
		var refusal *NotOwnerError
		switch {
		case err == nil:
			return j, nil
		case !errors.As(err, &refusal):
			return nil, &failure{http.StatusServiceUnavailable, err}
		case len(forwarded) > 0:
			rw.Header().Set(versionHeader, refusal.Version.String())
			return nil, &failure{http.StatusMisdirectedRequest, err}
		case refusal.Owner == "":
			return nil, &failure{http.StatusServiceUnavailable, err}
		case body == nil:
			var failed *failure
			if body, failed = bufferBody(rw, r); failed != nil {
				return nil, failed
			}
			continue // The owner may have changed during the upload.
		}

		result := w.relay(rw, r, body, refusal)
		if result.err == nil {
			return nil, nil
		}
		err = fmt.Errorf("slotkeeper: cannot forward the request to %s: %w", refusal.Owner, result.err)
		if !result.canRepeat {
			return nil, &failure{http.StatusBadGateway, err}
		}
		if result.version == refusal.Version {
			err = fmt.Errorf("%w in the same version %s; the workers may derive different keys from the request", err, result.version)
		}
		if result.version.Compare(refusal.Version) > 0 {
			version = result.version
		} else {
			sleep(hold, repeatDelay, nil)
		}
		if hold.Err() != nil {
			return nil, &failure{http.StatusServiceUnavailable, err}
		}
	}
}

// readKey calls key, and puts back what that has read of the body.
func readKey(r *http.Request, key func(*http.Request) string) string {
	body := r.Body
	if body == nil || body == http.NoBody {
		return key(r)
	}
	var read bytes.Buffer
	r.Body = io.NopCloser(io.TeeReader(body, &read))
	defer func() {
		r.Body = struct {
			io.Reader
			io.Closer
		}{io.MultiReader(&read, body), body}
	}()
	return key(r)
}

// bufferBody reads the body, so that the request can be repeated, and leaves a copy in r. The result is never nil.
func bufferBody(rw http.ResponseWriter, r *http.Request) ([]byte, *failure) {
	if r.Body == nil || r.Body == http.NoBody {
		return []byte{}, nil
	}
	var body []byte
	var err error
	if r.ContentLength <= maxForwardBytes {
		body, err = io.ReadAll(http.MaxBytesReader(rw, r.Body, maxForwardBytes))
	} else {
		err = &http.MaxBytesError{Limit: maxForwardBytes}
	}
	var tooLarge *http.MaxBytesError
	switch {
	case errors.As(err, &tooLarge):
		err = fmt.Errorf("slotkeeper: cannot forward a body of more than %d bytes", tooLarge.Limit)
		return nil, &failure{http.StatusRequestEntityTooLarge, err}
	case err != nil:
		return nil, &failure{http.StatusBadRequest, fmt.Errorf("slotkeeper: cannot read the request's body: %w", err)}
	case int64(len(body)) < r.ContentLength:
		err = errors.New("slotkeeper: cannot forward the request: an outer handler has read its body")
		return nil, &failure{http.StatusInternalServerError, err}
	}
	r.Body = io.NopCloser(bytes.NewReader(body))
	return body, nil
}
