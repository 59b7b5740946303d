import { inspect } from "node:util";
import type { Address } from "./address.js";
import type { Version } from "./version.js";

/** The base class of this package's errors. An invalid argument is a `TypeError` instead. */
export class SlotkeeperError extends Error {
  override name = "SlotkeeperError";
}

/** There is no topology yet, or the key's slot is unassigned. */
export class NoRouteError extends SlotkeeperError {
  override name = "NoRouteError";
}

/** A worker has not served the slot in time. The work has not started. */
export class HoldTimeoutError extends SlotkeeperError {
  override name = "HoldTimeoutError";
}

/** A worker does not own the slot. The work has not started. */
export class NotOwnerError extends SlotkeeperError {
  override name = "NotOwnerError";

  /** `owner` is `undefined` if the slot is unassigned, or if this worker has stopped without a successor. */
  constructor(
    readonly slot: number,
    readonly owner: Address | undefined,
    readonly version: Version,
  ) {
    super(`slot ${slot} ${owner ? `belongs to ${owner}` : "has no running owner"} in version ${version}`);
  }
}

/** Words anything that was thrown. */
export function describe(error: unknown): string {
  // A failed connection to a name with several addresses has no message of its own.
  if (error instanceof AggregateError && !error.message) return error.errors.map(describe).join("; ");
  if (error instanceof Error) return error.message || error.name;
  return typeof error === "string" ? error : inspect(error);
}
