import type { IncomingMessage } from "node:http";

/**
 * Returns the percent-decoded second segment of the path, as in `/counters/KEY`. The proxies use the same key.
 *
 * Throws a `URIError` if the segment is missing, or is not percent-encoded UTF-8.
 */
export function pathKey({ url = "" }: Pick<IncomingMessage, "url">): string {
  // `URL` would resolve a segment such as `%2E`, and take a backslash for a slash.
  const segment = /^(?:https?:\/\/[^/?]*)?\/[^/?]*\/([^/?]+)/i.exec(url)?.[1];
  if (!segment) throw new URIError("the path has no second segment");
  return decodeURIComponent(segment);
}
