// echo-server responds to every HTTP request with one line that names its port.
//
// It is unaware of Lictor: its sidecar has already authorized every request.
package main

import (
	"fmt"
	"log"
	"net/http"
	"os"
)

func main() {
	port := os.Getenv("PORT")
	if port == "" {
		port = "8080"
	}
	hello := fmt.Sprintf("Hello from echo-server on port %s!\n", port)
	handler := http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprint(w, hello)
	})
	log.Printf("echo-server listens on port %s", port)
	// Loopback only: only the sidecar should reach the app.
	log.Fatal(http.ListenAndServe("127.0.0.1:"+port, handler))
}
