// The driver of ../libraries.py for net/http.
package main

import (
	"bufio"
	"encoding/json"
	"io"
	"net/http"
	"net/url"
	"os"
	"strings"
)

type request struct {
	Method, URL, Name, Body string
	Query                   map[string]string
	Stream                  bool
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func send(r request) (int, string) {
	query := url.Values{}
	for name, value := range r.Query {
		query.Set(name, value)
	}
	target := r.URL + url.PathEscape(r.Name) + "?" + query.Encode()
	response := must(http.DefaultClient.Do(must(http.NewRequest(r.Method, target, strings.NewReader(r.Body)))))
	defer response.Body.Close()
	for lines := bufio.NewScanner(response.Body); r.Stream && lines.Scan(); {
		if strings.Contains(lines.Text(), `"events"`) {
			return response.StatusCode, lines.Text()
		}
	}
	return response.StatusCode, string(must(io.ReadAll(response.Body)))
}

func main() {
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		var r request
		must(0, json.Unmarshal(lines.Bytes(), &r))
		status, text := send(r)
		must(0, json.NewEncoder(os.Stdout).Encode([]any{status, text}))
	}
}
