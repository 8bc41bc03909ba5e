// A caller of the sharded counter: adds one to each key. Arguments: SOURCES KEY...

import java.net.URI;
import java.net.URLEncoder;
import java.net.http.HttpRequest;
import java.net.http.HttpRequest.BodyPublishers;
import java.net.http.HttpResponse.BodyHandlers;
import java.nio.charset.StandardCharsets;
import java.util.List;
import mandoline.Clerk;
import mandoline.RoutingClient;

class CounterClient {
    public static void main(String[] args) throws Exception {
        try (Clerk clerk = Clerk.builder("counter").sources(args[0]).build()) {
            var client = new RoutingClient(clerk);
            for (String key : List.of(args).subList(1, args.length)) {
                String encoded = URLEncoder.encode(key, StandardCharsets.UTF_8).replace("+", "%20");
                URI uri = URI.create("http://counter/count/" + encoded); // the owner replaces the host
                var request = HttpRequest.newBuilder(uri).POST(BodyPublishers.noBody()).build();
                System.out.println(key + ": " + client.send(key, request, BodyHandlers.ofString()).body());
            }
        }
    }
}
