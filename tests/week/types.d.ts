// What an application, a router and a step must offer to take part in the week.

import type { Client } from "./client.mjs";
import type { Week } from "./week.mjs";

/** A server with state in memory, and its real client. */
export interface Application {
  /** Also the name of its job. */
  name: string;
  /** Its proxy listens here, and its gates and servers at the hundred ports above. */
  port: number;
  /** Where a request has its key: for `--key`, and as a variable of nginx. */
  key: { mandoline: string; nginx?: string };
  /** If set, its servers link the library. They have no gate, and cannot run behind a ring. */
  isLinked?: boolean;
  /** If set, it has no store. Its memory moves with its keys, and a stop of all servers loses that. */
  isOnlyInMemory?: boolean;
  /** If set, Mandoline saves its keys in PostgreSQL, and no step may lose a write. It cannot run behind a ring. */
  isStored?: boolean;
  /** If set, a server that starts while the file `bad-release` exists answers 500. */
  hasBadRelease?: boolean;
  /** If set, it deletes a room as soon as the room's last connection closes. Only a stored application may. */
  deletesEmptyRooms?: boolean;
  /** The server also gets `HOST`, `PORT` and the folder `STORE` as variables. */
  command(port: number): string[];
  variables?: Record<string, string>;
  /** Uses a key as a user would, and tells `client` what happens. The week calls it in a loop. */
  visit(client: Client): Promise<void>;
  /** Returns the writes that a new user finds at a key. */
  read(client: Client): Promise<string[]>;
  /** Makes the application delete the state of a key. */
  erase?(client: Client): Promise<void>;
}

/** One of the servers of an application. */
export interface Server {
  application: Application;
  name: string;
  port: number;
  variables: Record<string, string>;
}

/** Mandoline or a hash ring, with what its operator does. Each call returns when it is done. */
export interface Router {
  /** If set, it has no Mandoline proxy, and a request for any key may pass through any gate. */
  hasBackhaul?: boolean;
  start(servers: Server[]): Promise<void>;
  stopInOrder(): Promise<void>;
  stopAtOnce(): Promise<void>;
  startServer(server: Server): Promise<void>;
  stopServer(server: Server): Promise<void>;
  /** Replaces all these servers by a new version. */
  reload(servers: Server[]): Promise<void>;
  drain(server: Server): Promise<void>;
  undrain(server: Server): Promise<void>;
  /** Kills the server's own process, or its gate with it, and returns the keys that it had. */
  crash(server: Server, how?: { withGate?: boolean }): Promise<string[]>;
  /** Stops a server's task for a while, as on a host that hangs. Returns the keys that it had. */
  freeze(server: Server, seconds: number): Promise<string[]>;
  /** Deploys a version that fails, and ends with the one before. `revert` puts that one in place again. */
  tryBadRelease(server: Server, revert: () => void): Promise<string[]>;
  untilHasKeys(server: Server): Promise<void>;
  /** Demands that the router has told its operator of lost work, or that it has not. Ignores stored applications. */
  checkAlarm(isDue: boolean): Promise<void>;
  /** Ends the proxy of an application by a signal, and starts it again. */
  restartProxy?(application: Application, signal: NodeJS.Signals): Promise<void>;
  /** Demands that the router has not reported any key in its store as lost. */
  checkStoredKeys?(): Promise<void>;
  /** Deletes the state of a key from the router's store. */
  deleteKey?(application: Application, key: string): Promise<void>;
  /** What the router's commands and exit codes got wrong. The week empties this after each step. */
  misses: string[];
}

/** Something that happens to all applications, under traffic. */
export interface Step {
  name: string;
  /** If set, no long answer is under way during the step. */
  hasOnlyShortAnswers?: boolean;
  stopsAllServers?: boolean;
  /** If set, the gates get a low limit on their keys for the whole week, so that the step can reach it. */
  fillsGates?: boolean;
  /** If set, a gate ends without a drain, so the requests that it forwards to other gates may break. */
  breaksBackhaul?: boolean;
  /** If set, the step is left out unless an application meets this condition. */
  needs?(application: Application, router: Router): boolean | undefined;
  run(week: Week): Promise<void>;
  /** Further demands, when all clients are served again. */
  check?(week: Week): Promise<void>;
}
