// Puts and gets a key, increments a counter, acquires a lock, then lists and watches a prefix. See docs/clients.md.

import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.gson.*;
import java.io.*;
import java.net.*;
import java.net.http.*;
import java.net.http.HttpRequest.BodyPublishers;
import java.net.http.HttpResponse.BodyHandlers;
import java.time.Duration;
import java.util.*;
import java.util.concurrent.*;

public class Client {
    record KeyValue(String key, String value) {}
    record Page(long revision, List<KeyValue> kvs, boolean more, String next) {}
    record Event(String type, KeyValue kv) {}
    record Message(String type, long revision, List<Event> events) {}

    static final HttpClient HTTP = HttpClient.newBuilder().version(HttpClient.Version.HTTP_1_1).build();
    static final Gson GSON = new Gson();
    static final Set<Integer> RETRYABLE = Set.of(408, 429, 500, 502, 503, 504);
    static String[] endpoints;

    static String escape(String text) {
        return URLEncoder.encode(text, UTF_8).replace("+", "%20");
    }

    static String keyPath(String key) {
        return "/v1/kv/" + escape(key);
    }

    static HttpRequest.Builder builder(int attempt, String path) {
        var uri = URI.create(endpoints[attempt % endpoints.length] + path);
        return HttpRequest.newBuilder(uri).timeout(Duration.ofSeconds(10));
    }

    static boolean isRetryable(HttpResponse<?> response) {
        boolean isFromProxy = response.headers().firstValue("Metcd-Member").isEmpty();
        return isFromProxy || RETRYABLE.contains(response.statusCode());
    }

    /** Retries temporary failures. Throws for errors other than 404, 409 and 412. */
    static HttpResponse<String> request(String method, String path, String body, String... header) throws Exception {
        var id = UUID.randomUUID().toString();
        for (int attempt = 0; ; attempt++) {
            Thread.sleep(200L * attempt);
            var request = builder(attempt, path).method(method, BodyPublishers.ofString(body)).header("Idempotency-Key", id);
            if (header.length > 0) request.setHeader(header[0], header[1]);
            try {
                var response = HTTP.send(request.build(), BodyHandlers.ofString());
                int status = response.statusCode();
                if (isRetryable(response)) throw new IOException(response.body());
                if (status < 300 || status == 404 || status == 409 || status == 412) return response;
                throw new IllegalStateException(response.body());
            } catch (IOException error) {
                if (attempt == 9) throw error;
            }
        }
    }

    /** Compare-and-swap: repeats the update until no other writer interferes. */
    static long increment(String key) throws Exception {
        while (true) {
            var current = request("GET", keyPath(key), "");
            long value = 1;
            String[] condition = {"If-None-Match", "*"};
            if (current.statusCode() == 200) {
                value += Long.parseLong(current.body());
                condition = new String[] {"If-Match", current.headers().firstValue("ETag").orElseThrow()};
            }
            if (request("PUT", keyPath(key), Long.toString(value), condition).statusCode() != 412) return value;
        }
    }

    /** Acquires a lock for at most 60 s and returns the fencing token. */
    static long lock(String name) throws Exception {
        var path = "/v1/locks/" + escape(name) + "?ttl=60s&wait=5s&keep_place=true&raw=true";
        var waiter = UUID.randomUUID().toString();
        while (true) {
            var response = request("POST", path, "", "Idempotency-Key", waiter);
            if (response.statusCode() == 200) return Long.parseLong(response.body().trim());
        }
    }

    /** Prints the keys of all pages and returns the revision of the list. */
    static long list(String prefix) throws Exception {
        var after = "";
        while (true) {
            var response = request("GET", "/v1/kv?limit=100&prefix=" + escape(prefix) + after, "");
            var page = GSON.fromJson(response.body(), Page.class);
            for (var kv : page.kvs()) System.out.println("list " + kv.key());
            if (!page.more()) return page.revision();
            after = "&after=" + page.next();
        }
    }

    /** Prints the events after a revision. Returns if they were compacted. */
    static void watch(String prefix, long revision) throws InterruptedException {
        for (int attempt = 0; ; attempt++) {
            var path = "/v1/watch?prefix=" + escape(prefix) + "&from_revision=" + (revision + 1);
            var request = builder(attempt, path).header("Accept", "application/x-ndjson").build();
            try {
                var response = HTTP.send(request, BodyHandlers.ofInputStream());
                int status = response.statusCode();
                try (var body = response.body(); var lines = new BufferedReader(new InputStreamReader(body, UTF_8))) {
                    if (isRetryable(response)) throw new IOException("status " + status);
                    if (status == 410) return;
                    if (status != 200) throw new IllegalStateException("status " + status);
                    // The request timeout does not cover the body.
                    var close = new FutureTask<>(() -> { body.close(); return null; });
                    CompletableFuture.delayedExecutor(30, TimeUnit.SECONDS).execute(close);
                    for (String line; (line = lines.readLine()) != null; ) {
                        var message = GSON.fromJson(line, Message.class);
                        if (message.type().equals("error")) break;
                        if (message.type().equals("change")) {
                            for (var event : message.events()) System.out.println(event.type() + " " + event.kv().key());
                        }
                        revision = message.revision();
                    }
                }
            } catch (IOException | JsonParseException error) {
                System.err.println("resuming the watch: " + error);
            }
            Thread.sleep(500);
        }
    }

    public static void main(String[] args) throws Exception {
        endpoints = args;
        request("PUT", keyPath("my app/greeting"), "hello");
        System.out.println("get " + request("GET", keyPath("my app/greeting"), "").body());
        System.out.println("counter " + increment("counter"));

        long token = lock("job-lock");
        try {
            System.out.println("lock " + token);
        } finally {
            request("DELETE", "/v1/locks/job-lock?fencing_token=" + token, "");
        }
        while (true) watch("my app/", list("my app/"));
    }
}
