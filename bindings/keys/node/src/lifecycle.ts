// What a server tells this package about its objects. The file has only types.

import type { IncomingMessage } from "node:http";

/** A request, or the handshake of a socket. */
export type Request = Pick<IncomingMessage, "headers">;

/** How your objects begin, move and end. */
export interface Lifecycle<T> {
  /** The number of the format that `pack` writes, from 1. Raise it when older versions could not read the bytes. */
  format: number;
  /** The other formats that `unpack` reads. Bytes that were not written by this package have format 0. */
  alsoReads?: number[];
  /**
   * How long `once` remembers a request id, in milliseconds. It must be at least 5 minutes, so that ids
   * outlive every automatic repeat. Choose more if your clients repeat their requests for longer.
   */
  rememberRequests?: number;
  /** Makes the object of a key that has not arrived with one. It may read a store. */
  load(key: string): T | Promise<T>;
  pack(object: T): string | Uint8Array;
  /**
   * Throw if you cannot read the bytes, so that the key stays at its old server. Start no timers
   * here, because the key may never arrive.
   */
  unpack(bytes: Buffer, format: number): T;
  /**
   * Return a short value that changes with each change of the object, such as a counter. A gate with a
   * store needs the state after each output, and `pack` is skipped if the version is the same.
   */
  version?(object: T): string | number;
  /** Return true if the object has nothing worth keeping. Then the gate may evict it to make room. */
  isEmpty?(object: T): boolean;
  /** Return true while work goes on without a request. The key does not move until then. */
  isBusy?(object: T): boolean;
  /**
   * Returns when to call `alarm` for the object, in milliseconds since 1970. The time must follow from what `pack`
   * writes, because it is saved and moves with those bytes.
   */
  alarmAt?(object: T): number | undefined;
  /**
   * Handles that time, also after a move or a crash. Change the object in one step, so that it names another time or
   * none, or give `request` to `remove`. After an `await`, check the time again, because a request may have changed it.
   * An alarm that throws or keeps its time is retried.
   */
  alarm?(object: T, request: Request): void | Promise<void>;
  /** Writes an object that leaves or is idle to your store. After an error the object stays. */
  store?(object: T, key: string): Promise<void>;
  /**
   * Stops the timers of an object that is forgotten or removed. Later changes to the object are lost, so
   * also end its sessions that the gate cannot close, such as those of long polls.
   */
  close?(object: T): void;
}
