// Responds with the paths by which Go's net/http routes a request, and finds a file, also below /files.
package main

import (
	"fmt"
	"net/http"
	"os"
	"path"
	"strings"
)

func main() {
	panic(http.ListenAndServe("127.0.0.1:"+os.Args[1], http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprintf(w, "%s\x01%s", r.URL.Path, path.Clean(r.URL.Path))
		if strings.HasPrefix(r.URL.Path, "/files/") { // as StripPrefix and FileServer do
			fmt.Fprintf(w, "\x01/files%s", path.Clean(strings.TrimPrefix(r.URL.Path, "/files")))
		}
	})))
}
