// A mesh peer whose certificates and TLS settings have the form of Consul's: its built-in proxy, and apps that use its
// Connect.Native package. The certificate names a service and no instance, and the only application protocol is h2.
//
//	consul_peer serve LISTEN APP          TLS connections from the mesh, each relayed to a plain TCP app
//	consul_peer serve-http LISTEN         an HTTPS server of the mesh that answers with its protocol and the caller's URI
//	consul_peer call LISTEN PEER URI      plain connections, each relayed over TLS to a peer that must have this URI
//
// The files leaf.pem (certificate and key) and roots.pem are read from the working directory.
package main

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"os"
)

func verified(roots *x509.CertPool, usage x509.ExtKeyUsage) func([][]byte, [][]*x509.Certificate) error {
	return func(shown [][]byte, _ [][]*x509.Certificate) error {
		if len(shown) == 0 {
			return errors.New("the peer shows no certificate")
		}
		leaf, err := x509.ParseCertificate(shown[0])
		if err != nil {
			return err
		}
		above := x509.NewCertPool()
		for _, der := range shown[1:] {
			if certificate, err := x509.ParseCertificate(der); err == nil {
				above.AddCert(certificate)
			}
		}
		_, err = leaf.Verify(x509.VerifyOptions{
			Roots: roots, Intermediates: above, KeyUsages: []x509.ExtKeyUsage{usage},
		})
		return err
	}
}

func settings(peerUsage x509.ExtKeyUsage) *tls.Config {
	leaf, err := tls.LoadX509KeyPair("leaf.pem", "leaf.pem")
	if err != nil {
		log.Fatal(err)
	}
	pem, err := os.ReadFile("roots.pem")
	if err != nil {
		log.Fatal(err)
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(pem)
	return &tls.Config{
		MinVersion:            tls.VersionTLS12,
		Certificates:          []tls.Certificate{leaf},
		ClientAuth:            tls.RequireAnyClientCert,
		InsecureSkipVerify:    true, // there is no host name to verify; the chain is verified below
		VerifyPeerCertificate: verified(roots, peerUsage),
		NextProtos:            []string{"h2"},
	}
}

func relay(one, other net.Conn) {
	defer one.Close()
	defer other.Close()
	ended := make(chan struct{}, 2)
	carry := func(to, from net.Conn) {
		io.Copy(to, from)
		if half, ok := to.(interface{ CloseWrite() error }); ok {
			half.CloseWrite()
		}
		ended <- struct{}{}
	}
	go carry(one, other)
	go carry(other, one)
	<-ended
	<-ended
}

func each(listener net.Listener, connect func() (net.Conn, error)) {
	fmt.Println("listening")
	for {
		taken, err := listener.Accept()
		if err != nil {
			log.Fatal(err)
		}
		go func() {
			made, err := connect()
			if err != nil {
				log.Print(err)
				taken.Close()
				return
			}
			relay(taken, made)
		}()
	}
}

func main() {
	listener, err := net.Listen("tcp", os.Args[2])
	if err != nil {
		log.Fatal(err)
	}
	switch os.Args[1] {
	case "serve":
		each(tls.NewListener(listener, settings(x509.ExtKeyUsageClientAuth)), func() (net.Conn, error) {
			return net.Dial("tcp", os.Args[3])
		})
	case "serve-http":
		answer := func(out http.ResponseWriter, request *http.Request) {
			body, _ := io.ReadAll(request.Body)
			fmt.Fprintf(out, "%s %s %s", request.Proto, request.TLS.PeerCertificates[0].URIs[0], body)
		}
		server := &http.Server{Handler: http.HandlerFunc(answer), TLSConfig: settings(x509.ExtKeyUsageClientAuth)}
		fmt.Println("listening")
		log.Fatal(server.ServeTLS(listener, "", ""))
	case "call":
		each(listener, func() (net.Conn, error) {
			made, err := tls.Dial("tcp", os.Args[3], settings(x509.ExtKeyUsageServerAuth))
			if err != nil {
				return nil, err
			}
			if uri := made.ConnectionState().PeerCertificates[0].URIs[0].String(); uri != os.Args[4] {
				made.Close()
				return nil, fmt.Errorf("%s answered, not %s", uri, os.Args[4])
			}
			return made, nil
		})
	}
}
