// Puts and gets a key, increments a counter, acquires a lock, then lists and watches a prefix. See docs/clients.md.
package main

import (
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"maps"
	"net/http"
	"net/url"
	"os"
	"strconv"
	"strings"
	"time"
)

var (
	endpoints = os.Args[1:]
	client    = &http.Client{Timeout: 30 * time.Second}
	retryable = map[int]bool{408: true, 429: true, 500: true, 502: true, 503: true, 504: true}
	ifAbsent  = http.Header{"If-None-Match": {"*"}}
)

type keyValue struct{ Key, Value string }

type response struct {
	status int
	header http.Header
	body   []byte
}

func escape(s string) string    { return strings.ReplaceAll(url.QueryEscape(s), "+", "%20") }
func keyPath(key string) string { return "/v1/kv/" + escape(key) }

func send(attempt int, method, path, body string, header http.Header) (*http.Response, error) {
	req, err := http.NewRequest(method, endpoints[attempt%len(endpoints)]+path, strings.NewReader(body))
	if err != nil {
		return nil, err
	}
	req.Header = header
	res, err := client.Do(req)
	if err == nil && res.Header.Get("Metcd-Member") == "" {
		res.Body.Close()
		return nil, fmt.Errorf("%s is not from metcd", res.Status)
	}
	return res, err
}

// request retries temporary failures. The statuses 404, 409 and 412 are not errors.
func request(method, path, body string, condition http.Header) (_ response, err error) {
	header := http.Header{"Idempotency-Key": {rand.Text()}}
	maps.Copy(header, condition)
	for attempt := range 10 {
		time.Sleep(time.Duration(attempt) * 200 * time.Millisecond)
		var res *http.Response
		if res, err = send(attempt, method, path, body, header); err != nil {
			continue
		}
		r := response{status: res.StatusCode, header: res.Header}
		r.body, err = io.ReadAll(res.Body)
		res.Body.Close()
		if err != nil {
			continue
		}
		if r.status < 300 || r.status == 404 || r.status == 409 || r.status == 412 {
			return r, nil
		}
		if err = fmt.Errorf("%s: %s", res.Status, r.body); !retryable[r.status] {
			break
		}
	}
	return response{}, err
}

// increment repeats a compare-and-swap until no other writer interferes.
func increment(key string) (int, error) {
	for {
		r, err := request("GET", keyPath(key), "", nil)
		value, condition := 0, ifAbsent
		if r.status == 200 {
			value, err = strconv.Atoi(string(r.body))
			condition = http.Header{"If-Match": {r.header.Get("ETag")}}
		}
		if err != nil {
			return 0, err
		}
		if r, err = request("PUT", keyPath(key), strconv.Itoa(value+1), condition); r.status != 412 {
			return value + 1, err
		}
	}
}

// lock acquires a lock for at most 60 s and returns the fencing token.
func lock(name string) (string, error) {
	waiter := http.Header{"Idempotency-Key": {rand.Text()}}
	for {
		r, err := request("POST", "/v1/locks/"+escape(name)+"?ttl=60s&wait=5s&keep_place=true&raw=true", "", waiter)
		if err != nil || r.status == 200 {
			return strings.TrimSpace(string(r.body)), err
		}
	}
}

// list prints the keys of all pages and returns the revision of the list.
func list(prefix string) (int64, error) {
	for after := ""; ; {
		var page struct {
			Revision int64
			KVs      []keyValue
			Next     string
		}
		r, err := request("GET", "/v1/kv?limit=100&prefix="+escape(prefix)+after, "", nil)
		if err == nil {
			err = json.Unmarshal(r.body, &page)
		}
		if err != nil {
			return 0, err
		}
		for _, kv := range page.KVs {
			fmt.Println("list", kv.Key)
		}
		if page.Next == "" {
			return page.Revision, nil
		}
		after = "&after=" + page.Next
	}
}

// watch prints the events after a revision. It returns nil if they were compacted.
func watch(prefix string, revision int64) error {
	for attempt := 0; ; attempt++ {
		time.Sleep(time.Duration(min(attempt, 1)) * 500 * time.Millisecond)
		path := fmt.Sprintf("/v1/watch?prefix=%s&from_revision=%d", escape(prefix), revision+1)
		res, err := send(attempt, "GET", path, "", http.Header{"Accept": {"application/x-ndjson"}})
		if err != nil {
			log.Print("resuming the watch: ", err)
			continue
		}
		for decoder := json.NewDecoder(res.Body); res.StatusCode == 200; {
			var message struct {
				Type     string
				Revision int64
				Events   []struct {
					Type string
					KV   keyValue
				}
			}
			if decoder.Decode(&message) != nil || message.Type == "error" {
				break
			}
			for _, event := range message.Events {
				fmt.Println(event.Type, event.KV.Key)
			}
			revision = message.Revision
		}
		res.Body.Close()
		if res.StatusCode == 410 {
			return nil
		}
		if res.StatusCode != 200 && !retryable[res.StatusCode] {
			return errors.New(res.Status)
		}
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	must(request("PUT", keyPath("my app/greeting"), "hello", nil))
	fmt.Printf("get %s\n", must(request("GET", keyPath("my app/greeting"), "", nil)).body)
	fmt.Println("counter", must(increment("counter")))

	token := must(lock("job-lock"))
	fmt.Println("lock", token)
	must(request("DELETE", "/v1/locks/job-lock?fencing_token="+token, "", nil))

	for {
		if err := watch("my app/", must(list("my app/"))); err != nil {
			log.Fatal(err)
		}
	}
}
