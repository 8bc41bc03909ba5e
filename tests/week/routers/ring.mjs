// nginx with a consistent hash ring for each application, run as a careful operator would.
// A server leaves the ring before it stops. On SIGTERM it ends its answers and stores its keys.

import { writeFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { KEYS } from "../client.mjs";
import { startProcess, until, untilListens } from "../harness.mjs";

/** @import { Process } from "../../node/process.mjs" */
/** @import { Application, Router, Server } from "../types.js" */

const STORE_ON_SIGTERM = {
  STORE_ON_SIGTERM: KEYS.join(","),
  NODE_OPTIONS: `--import ${new URL("../servers/store-on-sigterm.mjs", import.meta.url)}`,
};

/** A quick operator notices a bad release after this long. */
const NOTICE_SECONDS = 5;

/** @implements {Router} */
export class Ring {
  /** @type {string[]} */
  misses = [];
  /** @type {Map<Application, Process>} */
  #proxies = new Map();
  /** @type {Map<Server, Process>} */
  #processes = new Map();
  /** @type {Set<Server>} */
  #members = new Set();

  /** @param {Server[]} servers */
  async start(servers) {
    this.#proxies.clear();
    await Promise.all(servers.map((server) => this.startServer(server)));
    for (const application of new Set(servers.map((server) => server.application))) {
      const { name, port } = application;
      const command = ["nginx", "-e", "stderr", "-p", process.cwd(), "-c", `${name}.conf`];
      this.#proxies.set(application, startProcess(`nginx-${name}`, command));
      await untilListens(port);
    }
  }

  async stopInOrder() {
    await Promise.all([...this.#processes.values()].map((it) => it.stop()));
    await Promise.all([...this.#proxies.values()].map((it) => it.stop()));
  }

  async stopAtOnce() {
    await Promise.all([...this.#proxies.values(), ...this.#processes.values()].map((it) => it.stop()));
  }

  /** @param {Server} server */
  async startServer(server) {
    const { application, name, port, variables } = server;
    this.#processes.set(server, startProcess(name, application.command(port), { ...variables, ...STORE_ON_SIGTERM }));
    await untilListens(port);
    this.#members.add(server);
    await this.#configure(application);
  }

  /** @param {Server} server */
  async stopServer(server) {
    this.#members.delete(server);
    await this.#configure(server.application);
    await this.#processes.get(server)?.stop();
  }

  /** A ring cannot pass keys to a new version, so its servers restart in turn. @param {Server[]} servers */
  async reload(servers) {
    for (const server of servers) {
      await this.stopServer(server);
      await this.startServer(server);
    }
  }

  /** Only a stop makes a server store its keys. @param {Server} server */
  drain(server) {
    return this.stopServer(server);
  }

  /** @param {Server} server */
  undrain(server) {
    return this.startServer(server);
  }

  /** @param {Server} server */
  async crash(server) {
    this.#processes.get(server)?.signal("SIGKILL");
    await this.#processes.get(server)?.ended();
    // nginx does not say whose keys they were, and the bench demands nothing.
    return [];
  }

  /**
   * @param {Server} server
   * @param {number} seconds
   */
  async freeze(server, seconds) {
    this.#processes.get(server)?.signal("SIGSTOP");
    await sleep(seconds * 1000);
    this.#processes.get(server)?.signal("SIGCONT");
    return [];
  }

  /**
   * @param {Server} server
   * @param {() => void} revert
   */
  async tryBadRelease(server, revert) {
    await this.reload([server]);
    await sleep(NOTICE_SECONDS * 1000);
    revert();
    await this.reload([server]);
    return [];
  }

  /** A member of a ring has its keys at once. */
  async untilHasKeys() {}

  /** A ring has no alarms. */
  async checkAlarm() {}

  /** @param {Application} application */
  async #configure(application) {
    const ports = [...this.#members].filter((it) => it.application === application).map((it) => it.port);
    writeFileSync(`${application.name}.conf`, configuration(application, ports));
    const proxy = this.#proxies.get(application);
    if (!proxy) return;
    proxy.signal("SIGHUP");
    const members = async () => (await fetch(`http://127.0.0.1:${application.port}/_members`)).text();
    await until(`nginx of ${application.name} to reload`, async () => (await members()) === ports.join());
  }
}

/**
 * @param {Application} application
 * @param {number[]} ports
 */
const configuration = ({ name, port, key }, ports) => `
daemon off;
user root;
pid ${name}.pid;
events {}
http {
  access_log off;
  map $uri $first_segment { ~^/([^/]+) $1; }
  map $http_upgrade $connection_upgrade { '' close; default upgrade; }
  upstream ring {
    hash ${key.nginx} consistent;
    ${ports.map((it) => `server 127.0.0.1:${it};`).join(" ")}
  }
  server {
    listen 127.0.0.1:${port};
    location = /_members { return 200 "${ports.join()}"; }
    location / {
      proxy_pass http://ring;
      proxy_http_version 1.1;
      proxy_buffering off;
      proxy_set_header Upgrade $http_upgrade;
      proxy_set_header Connection $connection_upgrade;
    }
  }
}`;
