import type { ServerResponse } from "node:http";
import type { Log } from "./logger.js";

export function reply(
  response: ServerResponse,
  status: number,
  body: string,
  type = "text/plain; charset=utf-8",
): void {
  response.writeHead(status, { "Content-Type": type, "Content-Length": Buffer.byteLength(body) }).end(body);
}

/** Ends a response after an unexpected error, whose details are for the log alone. */
export function fail(response: ServerResponse, log: Log, error: unknown): void {
  log.error("a request has failed", error);
  if (response.writableEnded) return;
  if (response.headersSent) {
    response.destroy();
    return;
  }
  // They describe a response that never came, and an invalid status message would throw again.
  for (const name of response.getHeaderNames()) response.removeHeader(name);
  response.statusMessage = "";
  reply(response, 500, "the request has failed; see the worker's log\n");
}
