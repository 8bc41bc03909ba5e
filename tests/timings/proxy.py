"""The proxy beside HAProxy and nginx. Each has one worker, and its CPU time is that of its process."""

import json
import re
import resource
import socket
import ssl
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from http.client import HTTPResponse
from itertools import cycle, islice
from pathlib import Path
from typing import NamedTuple

from bench import JOB, KEYS, Bench, served, until_listening
from measure import TIMEOUT_SECONDS, Row, cpu_us_each, in_turns, run

# With RSA, so many take about a second, like a turn of wrk.
HANDSHAKES = 100
ECDSA = "ec -pkeyopt ec_paramgen_curve:P-256"
CLIENT_TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
CLIENT_TLS.check_hostname, CLIENT_TLS.verify_mode = False, ssl.CERT_NONE
# Both proxies run this function. A request in which it finds no key gets a 400.
FIND_USER = """
local function find_user(cookies)
  for name, value in cookies:gmatch("([^=; ]+)=([^;]*)") do
    if name == "user" then return value:lower() end
  end
end
"""
OUR_SCRIPT = FIND_USER + 'function key(request) return find_user(request.headers["cookie"]) end'
THEIR_SCRIPT = FIND_USER + 'core.register_fetches("key", function(txn) return find_user(txn.f:req_fhdr("cookie")) end)'


class Proxy(NamedTuple):
    name: str
    pid: int
    port: int
    has_tls: bool = False

    @property
    def url(self) -> str:
        return f"{'https' if self.has_tls else 'http'}://127.0.0.1:{self.port}"


class Proxies(Bench):
    def start_ours(self, certificate: str = "", **route: object) -> Proxy:
        port, admin = self.free_port(), self.free_port()
        tls = {"tls": {"certificates": [{"chain": certificate, "key": certificate}]}} if certificate else {}
        settings = {
            "listeners": [{"address": f"127.0.0.1:{port}", **tls}],
            "admin": f"127.0.0.1:{admin}",
            "workers": 1,
            # The peers do not add these headers either.
            "forwarded": {"x_forwarded": False},
            "routes": [{"job": JOB, **(route or {"key": "path:0"})}],
        } | ({"response_cache": {"memory": "1GiB"}} if "cache" in route else {})
        process = self.start("proxy", "proxy", "--config", self.write("proxy.yaml", json.dumps(settings)))
        self.until("the proxy is ready", lambda: self.is_ready(admin))
        return Proxy("Mandoline", process.pid, port, bool(certificate))

    def start_haproxy(self, certificate: str = "", script: str = "") -> Proxy:
        port = self.free_port()
        servers = "\n".join(f"server s{number} {address}" for number, address in enumerate(self.addresses))
        settings = f"""
            global
              nbthread 1
              maxconn 9000
              {f"lua-load {script}" if script else ""}
            listen shop
              mode http
              bind 127.0.0.1:{port} {f"ssl crt {certificate}" if certificate else ""}
              timeout connect 5s
              timeout client 5m
              timeout server 5m
              http-reuse always
              http-request set-var(txn.key) {"lua.key" if script else "path,field(2,/)"}
              http-request deny deny_status 400 unless {{ var(txn.key) -m beg customer }}
              balance hash var(txn.key)
              hash-type consistent
              {servers}\n"""
        process = self.spawn("haproxy", "haproxy", "-f", self.write("haproxy.cfg", settings))
        until_listening(self, port)
        return Proxy("HAProxy", process.pid, port, bool(certificate))

    def start_nginx_cache(self) -> Proxy:
        port = self.free_port()
        settings = f"""
            daemon off; master_process off; user root; pid nginx.pid; error_log stderr warn;
            events {{}}
            http {{
              access_log off; keepalive_requests 1000000000; sendfile on; tcp_nopush on; open_file_cache max=4096;
              proxy_temp_path temp; proxy_cache_path cache keys_zone=pages:8m;
              server {{
                listen 127.0.0.1:{port};
                location / {{ proxy_cache pages; proxy_pass http://{self.addresses[0]}; }}
              }}
            }}"""
        process = self.spawn("nginx", "nginx", "-p", str(self.folder), "-c", self.write("nginx.conf", settings))
        until_listening(self, port)
        return Proxy("nginx", process.pid, port)

    def certificate(self, algorithm: str = ECDSA) -> str:
        """Returns a file with a new certificate and its key."""
        options = f"-newkey {algorithm} -nodes -keyout - -subj /CN=localhost -addext subjectAltName=DNS:localhost"
        return self.write("server.pem", run(self, "openssl", "req", "-x509", *options.split()).output)

    def compare_load(
        self, what: str, given: str, pair: tuple[Proxy, Proxy], size: int, upload: int = 0, cookie: str = ""
    ) -> Row:
        return compare(what, given, pair, lambda proxy: self.load(proxy.url, size, upload, cookie))


def plain(program: str) -> Iterator[Row]:
    with proxies(program) as bench:
        pair = bench.start_ours(), bench.start_haproxy()
        for given, size in [("300 B", 300), ("100 kB", 100_000)]:
            yield bench.compare_load("proxy, a GET", given, pair, size)


def tls(program: str) -> Iterator[Row]:
    with proxies(program) as bench:
        certificate = bench.certificate()
        pair = bench.start_ours(certificate), bench.start_haproxy(certificate)
        for given, size in [("300 B", 300), ("2 MB", 2_000_000)]:
            yield bench.compare_load("proxy, a GET on a kept TLS connection", given, pair, size)


def handshakes(program: str) -> Iterator[Row]:
    def connect_often(proxy: Proxy) -> int:
        # wrk would resume its sessions, and so skip the signature.
        for key in KEYS[:HANDSHAKES]:
            connect_and_get(proxy, key).close()
        return HANDSHAKES

    for given, algorithm in [("ECDSA P-256", ECDSA), ("RSA 3072", "rsa:3072")]:
        with proxies(program) as bench:
            certificate = bench.certificate(algorithm)
            pair = bench.start_ours(certificate), bench.start_haproxy(certificate)
            yield compare("proxy, a full TLS handshake and a GET", given, pair, connect_often)


def lua(program: str) -> Iterator[Row]:
    with proxies(program) as bench:
        ours = bench.start_ours(script=bench.write("ours.lua", OUR_SCRIPT))
        pair = ours, bench.start_haproxy(script=bench.write("theirs.lua", THEIR_SCRIPT))
        for count in [2, 60]:
            cookie = "".join(f"c{number}={key}; " for number, key in enumerate(KEYS[1:count])) + "user=Customer-7"
            yield bench.compare_load("proxy, a key from Lua", f"{count} cookies", pair, 300, cookie=cookie)


def cache(program: str) -> Iterator[Row]:
    with proxies(program) as bench:
        pair = bench.start_ours(key="path:0", cache=True), bench.start_nginx_cache()
        for given, size in [("300 B", 300), ("400 kB", 400_000)]:
            for proxy in pair:
                for key in KEYS:
                    connect_and_get(proxy, key, size).close()
            before = served(bench.server_port)
            row = bench.compare_load("proxy, a cache hit", given, pair, size)
            assert served(bench.server_port) == before, "a request has missed the cache"
            yield row


def bodies(program: str) -> Iterator[Row]:
    with proxies(program) as bench:
        pair = bench.start_ours(), bench.start_haproxy()
        yield bench.compare_load("proxy, a download", "6 MB", pair, 6_000_000)
        for given, upload in [("20 kB", 20_000), ("6 MB", 6_000_000)]:
            yield bench.compare_load("proxy, an upload", given, pair, 2, upload)


def idle(program: str) -> Iterator[Row]:
    """The growth of new processes, after a burst in which each client sends one request."""
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    for count, has_tls in [(500, False), (6_000, False), (1_000, True)]:
        with proxies(program) as bench, ExitStack() as connections:
            certificate = bench.certificate() if has_tls else ""
            pair = bench.start_ours(certificate), bench.start_haproxy(certificate)
            # A first request loads code and fills pools, which is no cost of a connection.
            for proxy in pair:
                connect_and_get(proxy, KEYS[0]).close()
            before = [memory_kib(proxy.pid) for proxy in pair]
            for proxy in pair:
                with ThreadPoolExecutor(32) as clients:
                    for connection in clients.map(partial(connect_and_get, proxy), islice(cycle(KEYS), count)):
                        connections.enter_context(connection)
            # The proxy frees a connection's buffers after 2 s, and its allocator returns them later still.
            time.sleep(5)
            ours, theirs = ((memory_kib(proxy.pid) - kib) / count for proxy, kib in zip(pair, before, strict=True))
            for proxy in pair:
                assert len(list(Path(f"/proc/{proxy.pid}/fd").iterdir())) > count, f"{proxy.name} closes connections"
            given = f"{count:,} connections{' with TLS' if has_tls else ''}"
            yield Row("proxy, an idle connection", given, "HAProxy", "KiB", ours, theirs)


@contextmanager
def proxies(program: str) -> Iterator[Proxies]:
    with closing(Proxies(program)) as bench:
        bench.start_tasks(5)
        yield bench


def compare(what: str, given: str, pair: tuple[Proxy, Proxy], work: Callable[[Proxy], int]) -> Row:
    ours, theirs = (partial(cpu_us_each, [proxy.pid], partial(work, proxy)) for proxy in pair)
    return Row(what, given, pair[1].name, "us CPU", *in_turns(ours, theirs))


def connect_and_get(proxy: Proxy, key: str, size: int = 300) -> socket.socket:
    connection = socket.create_connection(("127.0.0.1", proxy.port), TIMEOUT_SECONDS)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    if proxy.has_tls:
        connection = CLIENT_TLS.wrap_socket(connection, server_hostname="localhost")
    # The host is part of a cache's key, so it has to be the one that wrk sends.
    connection.sendall(f"GET /{key}/{size} HTTP/1.1\r\nHost: 127.0.0.1:{proxy.port}\r\n\r\n".encode())
    with HTTPResponse(connection) as response:
        response.begin()
        assert (response.status, len(response.read())) == (200, size), (proxy.name, response.status)
    return connection


def memory_kib(pid: int) -> int:
    return int(re.findall(r"RssAnon:\s*(\d+) kB", Path(f"/proc/{pid}/status").read_text())[0])
