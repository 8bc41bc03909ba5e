// A server on loopback whose test writes each response. It uses plain sockets, so it can break off
// anywhere.
package mandoline;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.net.SocketException;
import java.util.Queue;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.regex.Pattern;

final class ScriptedServer implements AutoCloseable {
    private static final Pattern LENGTH = Pattern.compile("(?i)content-length: (\\d+)");

    private final ServerSocket listener = new ServerSocket(0, 50, InetAddress.getByName("127.0.0.1"));
    private final Queue<Socket> sockets = new ConcurrentLinkedQueue<>();
    private final BlockingQueue<Call> calls;

    record Call(String server, Socket socket, String head, String body) {
        String line() {
            return head.substring(0, head.indexOf(" HTTP/"));
        }

        void respond(int status, String text, String... headers) throws IOException {
            String more = headers.length == 0 ? "" : String.join("\r\n", headers) + "\r\n";
            write("HTTP/1.1 " + status + " X\r\nconnection: close\r\ncontent-length: " + text.length() + "\r\n"
                    + more + "\r\n" + text);
            socket.close();
        }

        Call beginStream() throws IOException {
            return write("HTTP/1.1 200 OK\r\nconnection: close\r\n\r\nretry: 1000\n\n");
        }

        Call event(String name, String data) throws IOException {
            return write("event: " + name + "\ndata: " + data + "\n\n");
        }

        Call write(String text) throws IOException {
            socket.getOutputStream().write(text.getBytes(UTF_8));
            return this;
        }

        void awaitHangUp() throws IOException {
            try {
                Checks.equal(-1, socket.getInputStream().read());
            } catch (SocketException reset) {
                // A reset is a hang-up too.
            }
        }
    }

    ScriptedServer() throws IOException {
        this(new LinkedBlockingQueue<>());
    }

    private ScriptedServer(BlockingQueue<Call> calls) throws IOException {
        this.calls = calls;
        Checks.background(() -> {
            while (true) {
                Socket socket = listener.accept();
                sockets.add(socket);
                Checks.background(() -> calls.add(read(socket)));
            }
        });
    }

    /** Starts another server. {@link #next} of both returns the calls of both. */
    ScriptedServer sibling() throws IOException {
        return new ScriptedServer(calls);
    }

    String address() {
        return "127.0.0.1:" + listener.getLocalPort();
    }

    Call next() throws InterruptedException {
        return calls.take();
    }

    Clerk.Builder clerk() {
        return Clerk.builder("kv").sources(address()).silence(Checks.NEVER);
    }

    @Override
    public void close() throws IOException {
        listener.close();
        for (Socket socket : sockets) {
            socket.close();
        }
    }

    /** Returns a socket that holds a port on loopback and does not listen, so connections to it are refused. */
    static Socket refusing() throws IOException {
        var socket = new Socket();
        socket.bind(new InetSocketAddress("127.0.0.1", 0));
        return socket;
    }

    private Call read(Socket socket) throws IOException {
        var in = new BufferedReader(new InputStreamReader(socket.getInputStream(), UTF_8));
        String head = readBlock(in);
        var length = LENGTH.matcher(head);
        var body = new StringBuilder();
        if (length.find()) {
            for (int left = Integer.parseInt(length.group(1)); left > 0; left--) {
                body.append((char) in.read());
            }
        } else if (head.contains("chunked")) {
            body.append(readBlock(in));
        }
        return new Call(address(), socket, head, body.toString());
    }

    private static String readBlock(BufferedReader in) throws IOException {
        var lines = new StringBuilder();
        for (String line = in.readLine(); !line.isEmpty(); line = in.readLine()) {
            lines.append(line).append('\n');
        }
        return lines.toString();
    }
}
