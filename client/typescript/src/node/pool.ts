/**
 * The connections to one router. Each carries one request at a time, and is used again only after a whole response.
 * Nothing is sent twice here, because only the transport knows what a lost response means.
 */

import type { OnReadOpts, Socket } from "node:net";
import { onAbort } from "../abort.js";
import type { Incoming, Outgoing } from "../exchange.js";
import { ResponseReader } from "./response.js";

/** Below the time for which routers and common proxies keep an idle connection. */
export const IDLE_MS = 4000;
/** A connection closes this long before the time that its server has announced. */
const IDLE_MARGIN_MS = 1000;
const IDLE_CONNECTIONS_MAX = 256;

/** All connections read into this, which spares each response a stream and an allocation. */
const buffer = Buffer.allocUnsafe(65_536);

/** What a pool needs of Node's modules. Only an entry point can import them in every kind of bundle. */
export interface Platform {
  connect(onread: OnReadOpts): Socket;
  setTimeout(callback: () => void, ms: number): NodeJS.Timeout;
  clearTimeout(timer: NodeJS.Timeout | undefined): void;
  headBytesMax: number;
}

/** What an aborted `fetch` throws. */
export function aborted(): Error {
  return new DOMException("This operation was aborted", "AbortError");
}

/** The request as it is sent, or `undefined` unless its head is printable ASCII. */
export function requestText(host: string, path: string, { method, headers, body }: Outgoing): string | undefined {
  if (/[^!-~]/.test(path)) return undefined;
  let text = `${method} ${path} HTTP/1.1\r\nhost: ${host}\r\n`;
  for (const name of Object.keys(headers)) {
    const value = headers[name];
    if (value === undefined || /[^ -~]/.test(value)) return undefined;
    text += `${name}: ${value}\r\n`;
  }
  if (body === undefined && (method === "GET" || method === "DELETE")) return `${text}\r\n`;
  return `${text}content-length: ${Buffer.byteLength(body ?? "")}\r\n\r\n${body ?? ""}`;
}

export class Pool {
  readonly #platform: Platform;
  /** The most recently used is last, so that the surplus of a burst expires. */
  readonly #idle: Connection[] = [];

  constructor(platform: Platform) {
    this.#platform = platform;
  }

  send(text: string, signal: AbortSignal | undefined, timeoutMs: number): Promise<Incoming> {
    const now = performance.now();
    // Timers are late in a process that was busy or suspended.
    while ((this.#idle.at(-1)?.dueAt ?? Infinity) <= now) this.#idle.pop()?.close();
    const connection = this.#idle.pop() ?? new Connection(this.#platform, this.#idle);
    return connection.send(text, signal, now, timeoutMs);
  }
}

interface Pending {
  reader: ResponseReader;
  resolve: (response: Incoming) => void;
  reject: (error: Error) => void;
  forget: (() => void) | undefined;
}

class Connection {
  /** When its request times out, or it has been idle for too long. */
  dueAt = Infinity;
  readonly #platform: Platform;
  readonly #idle: Connection[];
  readonly #socket: Socket;
  #pending: Pending | undefined;
  /** Fires no later than `dueAt`, and is then set again. A timer for each request would cost more. */
  #timer: NodeJS.Timeout | undefined;
  #timerAt = Infinity;

  constructor(platform: Platform, idle: Connection[]) {
    this.#platform = platform;
    this.#idle = idle;
    this.#socket = platform.connect({ buffer, callback: (length) => this.#read(length) });
    this.#socket.on("error", (error) => this.close(error));
    this.#socket.on("close", () => this.close());
    this.#socket.on("end", () => {
      const response = this.#pending?.reader.end();
      if (response) this.#settle()?.resolve(response);
      this.close();
    });
  }

  send(text: string, signal: AbortSignal | undefined, now: number, timeoutMs: number): Promise<Incoming> {
    return new Promise((resolve, reject) => {
      // The signal's own reason could pass for a failure to connect, which would mean that nothing was sent.
      const forget = signal && onAbort(signal, () => this.close(aborted()));
      this.#pending = { reader: new ResponseReader(this.#platform.headBytesMax), resolve, reject, forget };
      this.#closeAt(now + timeoutMs, now);
      this.#socket.ref().write(text);
    });
  }

  /** Fails the request, if there is one. */
  close(error?: Error): void {
    const position = this.#idle.indexOf(this);
    if (position >= 0) this.#idle.splice(position, 1);
    this.#platform.clearTimeout(this.#timer);
    this.#socket.destroy();
    this.#settle()?.reject(error ?? Object.assign(new Error("socket hang up"), { code: "ECONNRESET" }));
  }

  #settle(): Pending | undefined {
    const pending = this.#pending;
    this.#pending = undefined;
    pending?.forget?.();
    return pending;
  }

  /** Returns true, which tells the socket to go on reading. */
  #read(length: number): boolean {
    const reader = this.#pending?.reader;
    try {
      // Some proxies send a 408 before they close an idle connection.
      if (!reader) this.close();
      const response = reader?.read(buffer.subarray(0, length));
      if (reader && response) {
        this.#settle()?.resolve(response);
        this.#rest(Math.min(reader.keepMs - IDLE_MARGIN_MS, IDLE_MS));
      }
    } catch (error) {
      this.close(error as Error);
    }
    return true;
  }

  #rest(idleMs: number): void {
    // A server that has refused a request early may never read the rest of it.
    if (idleMs <= 0 || this.#socket.writableLength > 0 || this.#idle.length >= IDLE_CONNECTIONS_MAX) return this.close();
    const now = performance.now();
    this.#closeAt(now + idleMs, now);
    this.#socket.unref();
    this.#idle.push(this);
  }

  #closeAt(dueAt: number, now: number): void {
    this.dueAt = dueAt;
    if (dueAt >= this.#timerAt) return;
    this.#platform.clearTimeout(this.#timer);
    this.#timerAt = dueAt;
    this.#timer = this.#platform.setTimeout(() => this.#wake(), Math.ceil(dueAt - now)).unref();
  }

  #wake(): void {
    const now = performance.now();
    this.#timerAt = Infinity;
    if (now < this.dueAt) this.#closeAt(this.dueAt, now);
    else this.close(this.#pending && aborted());
  }
}
