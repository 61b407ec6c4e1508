// A proxy that puts the calls of all clients on few connections.
//
// It consists of Go's reverse proxy and HTTP/2 library, as Traefik does. nginx is no alternative, because it gives each
// gRPC call a connection of its own.
package main

import (
	"crypto/tls"
	"io"
	"log"
	"math"
	"net"
	"net/http"
	"net/http/httputil"
	"net/url"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/h2c"
)

// startProxy starts a proxy for endpoint, and returns its address. The proxy opens a further connection to endpoint only
// if the others have as many calls as they may.
func startProxy(endpoint string) string {
	proxy := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: endpoint})
	proxy.Transport = &http2.Transport{
		AllowHTTP: true,
		DialTLS:   func(network, address string, _ *tls.Config) (net.Conn, error) { return net.Dial(network, address) },
	}
	// A negative interval forwards each message immediately.
	proxy.FlushInterval = -1
	// The callers report the errors.
	proxy.ErrorLog = log.New(io.Discard, "", 0)
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	check(err)
	handler := h2c.NewHandler(proxy, &http2.Server{MaxConcurrentStreams: math.MaxInt32})
	go func() { check(http.Serve(listener, handler)) }()
	return listener.Addr().String()
}
