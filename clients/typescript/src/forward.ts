// The HTTP side of forwarding: the body of a request, one attempt to send it, and the way back of the response.

import http, { type IncomingMessage, type ServerResponse } from "node:http";
import https from "node:https";
import { isIP } from "node:net";
import { pipeline } from "node:stream";
import type { Address } from "./address.js";
import type { Version } from "./version.js";

export const BODY_MAX_BYTES = 16 << 20;
const CONNECT_TIMEOUT_MS = 2000;
/** An owner that closes an idle connection just as a `POST` arrives causes a 502, so this side closes it first. */
const IDLE_TIMEOUT_MS = 1000;
const CONNECTION_HEADERS = "connection keep-alive proxy-connection te trailer transfer-encoding upgrade".split(" ");

export interface TransportOptions {
  /** How to reach the other workers, by default `http`. */
  scheme?: "http" | "https" | undefined;
  /** An agent for that scheme, for example with a private certificate authority. */
  agent?: http.Agent | undefined;
}

export type Attempt =
  { kind: "response"; response: IncomingMessage } | { kind: "no-connection" | "cut-off"; error: unknown };

export function hasBody({ headers }: IncomingMessage): boolean {
  return headers["transfer-encoding"] !== undefined || Number(headers["content-length"]) > 0;
}

/**
 * Resolves to the body, or to `undefined` if it is too large or the client has left.
 *
 * The body stays in the stream, because the slot may yet come to this worker, whose handler then reads it.
 */
export async function peekBody(request: IncomingMessage): Promise<Buffer | undefined> {
  if (request.destroyed || Number(request.headers["content-length"]) > BODY_MAX_BYTES) return undefined;
  if (!hasBody(request) || (request.complete && request.readableLength === 0)) return Buffer.alloc(0);
  return new Promise((resolve) => {
    const chunks: Buffer[] = [];
    let length = 0;
    const finish = (body?: Buffer): void => {
      request.off("readable", read).off("close", finish);
      resolve(body);
    };
    const read = (): void => {
      // A read at the end of the stream would emit "end", unless `unshift` follows in the same tick.
      while (request.readableLength > 0) {
        const chunk: Buffer = request.read();
        length += chunk.length;
        chunks.push(chunk);
      }
      if (length > BODY_MAX_BYTES) {
        finish();
      } else if (request.complete) {
        const body = Buffer.concat(chunks);
        if (length > 0) request.unshift(body);
        finish(body);
      }
    };
    request.on("readable", read).on("close", finish);
  });
}

/** Sends requests to other workers. */
export class Transport {
  readonly #client: typeof http | typeof https;
  readonly #agent: http.Agent;

  constructor({ scheme = "http", agent }: TransportOptions) {
    if (scheme !== "http" && scheme !== "https") throw new TypeError('invalid scheme: expected "http" or "https"');
    this.#client = scheme === "https" ? https : http;
    this.#agent = agent ?? new this.#client.Agent({ keepAlive: true, timeout: IDLE_TIMEOUT_MS });
  }

  send(
    request: IncomingMessage & { originalUrl?: string },
    body: Buffer,
    { owner, version }: { owner: Address; version: Version },
    signal: AbortSignal,
  ): Promise<Attempt> {
    // The body is complete, so `Expect` is answered and the length is known.
    const headers = listEndToEndHeaders(request, "content-length", "expect", "host");
    headers.unshift(["Host", request.headers.host ?? `${owner}`]);
    headers.push(["Slotkeeper-Forwarded", `${version}`]);
    if (hasBody(request) || (request.method !== "GET" && request.method !== "HEAD")) {
      headers.push(["Content-Length", `${body.length}`]);
    }
    return new Promise((resolve) => {
      const outgoing = this.#client.request({
        host: owner.host,
        port: owner.port,
        // Otherwise, the client's `Host` would choose the name that the owner's certificate must have.
        servername: isIP(owner.host) ? "" : owner.host,
        method: request.method,
        // Express cuts the mount path off `url`.
        path: request.originalUrl ?? request.url,
        headers: headers.flat(),
        agent: this.#agent,
        signal,
      });
      let isConnected = false;
      const timeOut = () => outgoing.destroy(new Error(`no connection within ${CONNECT_TIMEOUT_MS} ms`));
      const timer = setTimeout(timeOut, CONNECT_TIMEOUT_MS);
      // Nothing is sent before this, so a request without a connection has surely not run.
      const onConnect = (): void => {
        isConnected = true;
        clearTimeout(timer);
        outgoing.end(body);
      };
      const onFailure = (error: unknown = new Error("the connection has ended")): void => {
        clearTimeout(timer);
        resolve({ kind: isConnected ? "cut-off" : "no-connection", error });
      };
      outgoing
        .on("socket", (socket) => {
          if (socket.connecting) socket.once(this.#client === https ? "secureConnect" : "connect", onConnect);
          else onConnect();
        })
        .on("response", (response) => resolve({ kind: "response", response }))
        .on("error", onFailure)
        .on("close", onFailure);
    });
  }
}

/** Streams the owner's response to the client. If either side fails, both connections end. */
export function relay(from: IncomingMessage, to: ServerResponse): void {
  const headers = listEndToEndHeaders(from);
  // A framework may have set the same headers here.
  for (const [name] of headers) to.removeHeader(name);
  for (const [name, value] of headers) to.appendHeader(name, value);
  to.writeHead(from.statusCode ?? 502, from.statusMessage);
  // The first part of a stream may be a long time coming.
  if (from.headers["content-length"] === undefined) to.flushHeaders();
  pipeline(from, to, () => {});
}

function listEndToEndHeaders({ headers, rawHeaders }: IncomingMessage, ...omitted: string[]): [string, string][] {
  const named = headers.connection?.toLowerCase().split(/\s*,\s*/) ?? [];
  const dropped = new Set([...CONNECTION_HEADERS, ...named, ...omitted]);
  const pairs: [string, string][] = [];
  for (let index = 0; index < rawHeaders.length; index += 2) pairs.push([rawHeaders[index]!, rawHeaders[index + 1]!]);
  return pairs.filter(([name]) => !dropped.has(name.toLowerCase()));
}
