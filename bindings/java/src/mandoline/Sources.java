// The nodes that a clerk may ask, in its own random order, and the way to call them.
package mandoline;

import java.io.IOException;
import java.net.ConnectException;
import java.net.ProtocolException;
import java.net.URI;
import java.net.URISyntaxException;
import java.net.http.HttpClient;
import java.net.http.HttpConnectTimeoutException;
import java.net.http.HttpRequest;
import java.net.http.HttpRequest.BodyPublishers;
import java.net.http.HttpResponse.BodyHandlers;
import java.nio.channels.UnresolvedAddressException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.function.Supplier;
import java.util.regex.Pattern;
import javax.net.ssl.SSLContext;
import javax.net.ssl.SSLException;

final class Sources {
    private static final Pattern LOOPBACK = Pattern.compile("(localhost|127(\\.\\d+){3}|\\[::1\\]):\\d+");
    /** A source responds to a probe at once, so a longer wait would only delay the next source. */
    private static final Duration PROBE_TIMEOUT = Duration.ofSeconds(2);

    final String job;
    final List<String> addresses;
    final HttpClient http;
    private final String scheme;
    private final Supplier<String> token;

    /** {@code token} and {@code tls} may be null. */
    Sources(String job, List<String> addresses, Supplier<String> token, SSLContext tls) {
        this.job = job;
        this.token = token;
        var shuffled = new ArrayList<>(addresses);
        Collections.shuffle(shuffled);
        this.addresses = List.copyOf(shuffled);
        scheme = tls == null ? "http" : "https";
        http = (tls == null ? directClient() : directClient().sslContext(tls)).build();
    }

    /** Starts a client that uses no proxy. It speaks HTTP/1.1, since some servers refuse the upgrade to HTTP/2. */
    static HttpClient.Builder directClient() {
        return HttpClient.newBuilder().version(HttpClient.Version.HTTP_1_1).proxy(HttpClient.Builder.NO_PROXY);
    }

    static boolean isAddress(String text) {
        try {
            var uri = new URI("http://" + text);
            return uri.getPort() > 0 && uri.getPort() <= 0xFFFF && text.equals(uri.getHost() + ":" + uri.getPort());
        } catch (URISyntaxException invalid) {
            return false;
        }
    }

    /** Starts a request for a call of the job, such as {@code load}. */
    HttpRequest.Builder request(String address, String call) {
        var request = HttpRequest.newBuilder(URI.create(scheme + "://" + address + "/api/v1/jobs/" + job + "/" + call));
        return token == null ? request : request.header("authorization", "Bearer " + token.get());
    }

    /**
     * Asks another host without the token, before it gets the token without TLS. A program that has forgotten TLS
     * would otherwise send the token of a cluster with TLS over the network in plain text.
     */
    void checkPlainText(String address) throws IOException, InterruptedException {
        if (token == null || scheme.equals("https") || LOOPBACK.matcher(address).matches()) {
            return;
        }
        var request = HttpRequest.newBuilder(URI.create("http://" + address + "/livez"))
                .method("HEAD", BodyPublishers.noBody())
                .timeout(PROBE_TIMEOUT)
                .build();
        int status;
        try {
            status = http.send(request, BodyHandlers.discarding()).statusCode();
        } catch (IOException failed) {
            throw new IOException(describe(failed), failed);
        }
        // Many servers with TLS respond to plain text like this.
        if (status == 400) {
            throw new IOException("status 400 without the token; check whether the port needs TLS");
        }
    }

    /** Explains an error response. */
    static String describe(int status, String body) {
        String cause = switch (status) {
            case 401, 403 -> "access was refused; check the clerk's token";
            case 404 -> "no such job";
            default -> "the request failed";
        };
        try {
            return cause + " (status " + status + ": " + Json.parse(body).field("error").text() + ")";
        } catch (IllegalArgumentException notFromMandoline) {
            return cause + " (status " + status + ")";
        }
    }

    /** Explains a failure of the JDK's client, whose exceptions often have no message. */
    static String describe(Throwable failure) {
        String text = failure.getMessage() == null ? failure.toString() : failure.getMessage();
        for (Throwable cause = failure; cause != null; cause = cause.getCause()) {
            if (cause instanceof UnresolvedAddressException) {
                return "unreachable: the host name does not resolve";
            } else if (cause instanceof SSLException) {
                return "TLS failed: " + cause.getMessage();
            } else if (cause instanceof ProtocolException) {
                return "the response is not valid HTTP; check the port, and whether it needs TLS";
            } else if (cause instanceof HttpConnectTimeoutException) {
                return "unreachable: the connection timed out";
            } else if (cause instanceof ConnectException) {
                text = "unreachable: the connection failed";
            }
        }
        return text;
    }
}
