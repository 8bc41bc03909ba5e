// The cluster of mandoline.mjs without its proxies. The gates forward requests to each other, behind nginx with
// round robin and the configuration of docs/backhaul.md. All callers prove their names by certificates.

import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { existsSync, readFileSync, writeFileSync } from "node:fs";
import { get } from "node:https";
import { json } from "node:stream/consumers";
import { startProcess, untilListens } from "../harness.mjs";
import { Mandoline } from "./mandoline.mjs";

/** @import { Application, Router, Server } from "../types.js" */

const GUIDE = new URL("../../../docs/backhaul.md", import.meta.url);
const ACCESS_FILE = "access.json";

/** @implements {Router} */
export class Backhaul extends Mandoline {
  hasBackhaul = true;
  /** Debian's unit sends this signal, which lets open connections finish. @protected @type {NodeJS.Signals} */
  proxyStopSignal = "SIGQUIT";

  /** @param {Server[]} servers */
  async start(servers) {
    const applications = [...new Set(servers.map((server) => server.application))];
    if (!existsSync(ACCESS_FILE)) createCallers(applications.map(({ name }) => name));
    await super.start(servers);
    for (const application of applications) await this.#checkIdentityIsRefused(application);
  }

  /** @protected @param {Application} application */
  spawnProxy(application) {
    const { name } = application;
    writeFileSync(`${name}.conf`, configuration(application));
    return startProcess(`nginx-${name}`, ["nginx", "-e", "stderr", "-p", process.cwd(), "-c", `${name}.conf`]);
  }

  /** @protected @param {Application} application */
  async untilProxyIsReady({ port }) {
    await untilListens(port);
  }

  /** @protected @param {Application} application */
  gateOptions(application) {
    const tls = ["--gate-tls", "mutual", "--gate-tls-name", hostName(application.name)];
    return [...super.gateOptions(application), "--backhaul", ...tls];
  }

  /** @protected @param {string} caller */
  credentials(caller) {
    return {
      MANDOLINE_TLS_CA: "ca.pem",
      MANDOLINE_TLS_CERT: `${caller}.pem`,
      MANDOLINE_TLS_KEY: `${caller}.key`,
      ...(caller === "nodes" && { MANDOLINE_ACCESS_FILE: ACCESS_FILE }),
    };
  }

  /** @protected @param {string} target */
  async askAssigner(target) {
    const [ca, cert, key] = ["ca.pem", "operators.pem", "operators.key"].map((file) => readFileSync(file));
    const [response] = await once(get(`https://${target}`, { ca, cert, key }), "response");
    return json(response);
  }

  /** nginx passes on the headers of clients, so gates have to refuse this one. @param {Application} application */
  async #checkIdentityIsRefused({ name, port }) {
    const response = await fetch(`http://127.0.0.1:${port}/any?room=any`, { headers: { "mandoline-subject": "ann" } });
    const body = await response.text();
    if (response.status !== 403) this.misses.push(`${name} took mandoline-subject: ${response.status} ${body}`);
  }
}

/** Writes a CA, a certificate for each caller, and the access file. @param {string[]} jobs */
function createCallers(jobs) {
  const permissions = {
    nodes: ["peer"],
    operators: ["admin"],
    nginx: jobs.map((job) => `call ${job}`),
    ...Object.fromEntries(jobs.map((job) => [job, [`serve ${job}`]])),
  };

  createCertificate("ca", "-addext", "keyUsage=keyCertSign,cRLSign");
  for (const caller of Object.keys(permissions)) {
    // Only the assigners have an address in their certificate, so the gates are checked by their name.
    const names = `DNS:${hostName(caller)}${caller === "nodes" ? ",IP:127.0.0.1" : ""}`;
    const extensions = [
      "basicConstraints=CA:FALSE",
      "extendedKeyUsage=serverAuth,clientAuth",
      `subjectAltName=${names}`,
    ];
    createCertificate(caller, "-CA", "ca.pem", "-CAkey", "ca.key", ...extensions.flatMap((it) => ["-addext", it]));
  }

  const callers = Object.entries(permissions).map(([caller, may]) => [
    caller,
    { certificates: [hostName(caller)], may },
  ]);
  writeFileSync(ACCESS_FILE, JSON.stringify({ callers: Object.fromEntries(callers) }));
}

/**
 * @param {string} name
 * @param {string[]} options
 */
function createCertificate(name, ...options) {
  const key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", `${name}.key`];
  const words = ["req", "-x509", ...key, "-out", `${name}.pem`, "-subj", `/CN=${name}`, ...options];
  execFileSync("openssl", words, { stdio: "pipe" });
}

/** @param {string} caller */
function hostName(caller) {
  return `${caller}.example.org`;
}

/**
 * Returns the guide's configuration with the application's name and addresses. It lists all three gates from the
 * start, so until the join one of them refuses each connection.
 * @param {Application} application
 */
function configuration({ name, port }) {
  const site = /^```nginx\n(.*?)^```$/ms.exec(readFileSync(GUIDE, "utf8"))?.[1];
  if (!site) throw new Error(`${GUIDE} has no block for nginx`);
  const ownSite = site
    .replaceAll(hostName("rooms"), hostName(name))
    .replace("listen 80;", `listen 127.0.0.1:${port};`)
    .replace(/10\.0\.0\.(\d):9001/g, (_, host) => `127.0.0.1:${port + Number(host)}`);
  return `
daemon off;
user root;
pid ${name}.pid;
events {}
http {
access_log ${name}.requests;
${ownSite}}`;
}
