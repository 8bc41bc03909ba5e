// HTTP calls to a job's sources: assigners, distributors and proxies.

package mandoline

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"net"
	"net/http"
	"net/url"
	"slices"
)

// errorBytesMax is the most that is read of an error's or a refusal's body. Real ones have a line.
const errorBytesMax = 4 << 10

type sources struct {
	job       string
	addresses []string // in this clerk's own random order, so that clerks spread over the sources
	scheme    string
	token     tokenSource
	transport http.RoundTripper // follows no redirects, so the token goes only to the sources
}

func newSources(job string, addresses []string, o *options, logger *slog.Logger) (*sources, error) {
	if job == "" {
		return nil, errors.New("the job's name is empty")
	}
	if len(addresses) == 0 {
		return nil, errors.New("no source is given: name an assigner, such as 127.0.0.1:7400")
	}
	for _, address := range addresses {
		if !isHostPort(address) {
			return nil, fmt.Errorf("invalid source %q: write HOST:PORT", address)
		}
	}
	s := &sources{job: job, scheme: "http", token: func() string { return "" }, transport: o.transport}
	if o.openToken != nil {
		var err error
		if s.token, err = o.openToken(logger); err != nil {
			return nil, err
		}
	}
	s.addresses = slices.Compact(slices.Sorted(slices.Values(addresses)))
	rand.Shuffle(len(s.addresses), func(i, j int) { s.addresses[i], s.addresses[j] = s.addresses[j], s.addresses[i] })
	if o.tls != nil {
		s.scheme = "https"
	}
	if s.transport == nil {
		// HTTP/1.1, so that the end of a silent watch also closes its connection.
		dialer := &net.Dialer{Timeout: openTimeout}
		s.transport = &http.Transport{DialContext: dialer.DialContext, TLSClientConfig: o.tls, TLSHandshakeTimeout: openTimeout}
	}
	return s, nil
}

// call sends a request for a path below the job's. A status other than 2xx is an error.
func (s *sources) call(ctx context.Context, method, address, path string, body []byte) (*http.Response, error) {
	target := s.scheme + "://" + address + "/api/v1/jobs/" + url.PathEscape(s.job) + path
	request, err := http.NewRequestWithContext(ctx, method, target, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	if body != nil {
		request.Header.Set("Content-Type", "application/json")
	}
	if token := s.token(); token != "" {
		if s.scheme == "http" && !isLoopback(address) {
			if err := s.checkPlainText(ctx, address); err != nil {
				return nil, err
			}
		}
		request.Header.Set("Authorization", "Bearer "+token)
	}
	response, err := s.transport.RoundTrip(request)
	if err != nil {
		return nil, fmt.Errorf("unreachable: %w", err)
	}
	if response.StatusCode/100 != 2 {
		defer response.Body.Close()
		return nil, statusError(response)
	}
	return response, nil
}

// checkPlainText asks a source without the token. A program that has forgotten WithTLS would
// otherwise send the token of a cluster with TLS over the network in plain text.
func (s *sources) checkPlainText(ctx context.Context, address string) error {
	request, err := http.NewRequestWithContext(ctx, http.MethodHead, "http://"+address+"/livez", nil)
	if err != nil {
		return err
	}
	response, err := s.transport.RoundTrip(request)
	if err != nil {
		return fmt.Errorf("unreachable: %w", err)
	}
	response.Body.Close()
	// Many servers with TLS respond to plain text like this.
	if response.StatusCode == http.StatusBadRequest {
		return errors.New("status 400 without the token: check whether this port needs WithTLS")
	}
	return nil
}

func isLoopback(address string) bool {
	host, _, _ := net.SplitHostPort(address)
	return host == "localhost" || net.ParseIP(host).IsLoopback()
}

func isHostPort(address string) bool {
	host, port, splitErr := net.SplitHostPort(address)
	parsed, parseErr := url.Parse("//" + address)
	return splitErr == nil && parseErr == nil && host != "" && port != "" && parsed.Host == address
}

func statusError(response *http.Response) error {
	var body struct{ Error string }
	if json.NewDecoder(io.LimitReader(response.Body, errorBytesMax)).Decode(&body) != nil || body.Error == "" {
		body.Error = "no explanation; check that this is the port of an assigner or a distributor"
	}
	err := fmt.Errorf("status %d: %s", response.StatusCode, body.Error)
	switch response.StatusCode {
	case http.StatusUnauthorized, http.StatusForbidden:
		return fmt.Errorf("%w: %w", ErrDenied, err)
	case http.StatusNotFound:
		return fmt.Errorf("%w: %w", ErrUnknownJob, err)
	default:
		return err
	}
}
