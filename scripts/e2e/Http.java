import java.io.ByteArrayInputStream;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpRequest.BodyPublishers;
import java.net.http.HttpResponse;
import java.util.Arrays;
import java.util.List;
import java.util.Random;
import java.util.concurrent.TimeUnit;

/** Stores, fetches and deletes the given URL, for test_java.py. */
class Http {
    // By default it asks for `Upgrade: h2c`, even in requests with a body.
    static final HttpClient CLIENT = HttpClient.newHttpClient();

    static HttpResponse<byte[]> send(HttpRequest.Builder request) throws Exception {
        return CLIENT.sendAsync(request.build(), HttpResponse.BodyHandlers.ofByteArray()).get(30, TimeUnit.SECONDS);
    }

    public static void main(String[] arguments) throws Exception {
        var request = HttpRequest.newBuilder(URI.create(arguments[0]));
        var content = new byte[3 << 20];
        new Random(1).nextBytes(content);
        for (var upload : List.of("sized", "chunked", "expecting")) {
            var body = upload.equals("chunked")
                ? BodyPublishers.ofInputStream(() -> new ByteArrayInputStream(content))
                : BodyPublishers.ofByteArray(content);
            var put = send(request.copy().expectContinue(upload.equals("expecting")).PUT(body));
            var get = send(request);
            var delete = send(request.copy().DELETE());
            var head = send(request.copy().method("HEAD", BodyPublishers.noBody()));
            System.out.printf("%s: PUT %s, GET %s %s, DELETE %s, HEAD %s%n", upload, put.statusCode(), get.statusCode(),
                Arrays.equals(get.body(), content) ? "intact" : "changed", delete.statusCode(), head.statusCode());
        }
    }
}
