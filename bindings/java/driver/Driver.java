// The program that the suite for all clients runs: one command a line on stdin, one answer a line
// on stdout.
package driver;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.BufferedReader;
import java.io.BufferedWriter;
import java.io.IOException;
import java.io.InputStreamReader;
import java.io.OutputStreamWriter;
import java.net.URI;
import java.net.http.HttpRequest;
import java.net.http.HttpRequest.BodyPublishers;
import java.net.http.HttpResponse.BodyHandlers;
import java.time.Duration;
import java.util.HexFormat;
import mandoline.Clerk;
import mandoline.Generation;
import mandoline.RoutingClient;
import mandoline.SliceKey;
import mandoline.Task;

final class Driver {
    private final Clerk clerk;
    private final RoutingClient client;
    private Load load;

    private Driver(Clerk clerk) {
        this.clerk = clerk;
        client = new RoutingClient(clerk).withTimeout(Duration.ofSeconds(30));
    }

    public static void main(String[] args) throws IOException, InterruptedException {
        boolean serves = args.length == 4 && args[2].equals("serve");
        if (args.length != 2 && !serves) {
            System.err.println("usage: java -jar driver.jar JOB SOURCE[,SOURCE..] [serve HOST:PORT]");
            System.exit(2);
        }
        // With a smaller pool, the JDK starts a thread for each response.
        System.setProperty("java.util.concurrent.ForkJoinPool.common.parallelism", "2");
        System.setProperty("java.util.logging.SimpleFormatter.format", "%4$s %5$s%n");
        // The driver uses no TLS, and reading the certificate authorities slows the start.
        System.setProperty("javax.net.ssl.trustStore", "NONE");
        Clerk clerk = Clerk.builder(args[0]).sources(args[1]).build();
        if (serves) {
            Server.run(clerk, args[3]);
        } else {
            new Driver(clerk).answerAll();
            System.exit(0);
        }
    }

    private void answerAll() throws IOException, InterruptedException {
        var in = new BufferedReader(new InputStreamReader(System.in, UTF_8));
        try (var out = new BufferedWriter(new OutputStreamWriter(System.out, UTF_8))) {
            for (String line = in.readLine(); line != null; line = in.readLine()) {
                try {
                    out.write(answer(line.split(" ")));
                } catch (IllegalArgumentException | IndexOutOfBoundsException invalid) {
                    out.write("error invalid command: " + invalid.getMessage());
                }
                out.write('\n');
                if (!in.ready()) {
                    out.flush();
                }
            }
        }
    }

    private String answer(String[] words) throws InterruptedException {
        return switch (words[0]) {
            case "hash" -> SliceKey.toHex(SliceKey.of(decode(words[1])));
            case "group" -> SliceKey.toHex(SliceKey.grouped(decode(words[1]), decode(words[2])));
            case "generation" -> clerk.generation().map(Generation::toString).orElse("none");
            case "route" -> clerk.route(decode(words[1])).map(Task::address).orElse("none");
            case "send" -> send(words[1], decode(words[2]));
            case "load" -> startLoad(Integer.parseInt(words[1]));
            case "stop" -> stopLoad();
            default -> throw new IllegalArgumentException(words[0]);
        };
    }

    private String send(String method, byte[] key) throws InterruptedException {
        URI uri = URI.create("http://task/" + HexFormat.of().formatHex(key));
        var request = HttpRequest.newBuilder(uri).method(method, BodyPublishers.noBody()).build();
        try {
            var response = client.sendAt(SliceKey.of(key), request, BodyHandlers.ofString());
            return response.statusCode() + " " + response.body().lines().findFirst().orElse("");
        } catch (IOException failure) {
            return "error " + failure.getMessage().replaceAll("\\R", " ");
        }
    }

    private String startLoad(int rate) {
        if (load != null || rate <= 0) {
            throw new IllegalArgumentException("give a positive rate, and stop one load before the next");
        }
        load = new Load(rate, key -> send("GET", key));
        return "ok";
    }

    private String stopLoad() throws InterruptedException {
        String summary = load == null ? "sent 0 failed 0" : load.stop();
        load = null;
        return summary;
    }

    private static byte[] decode(String hex) {
        return hex.equals("-") ? new byte[0] : HexFormat.of().parseHex(hex);
    }
}
