/** The number of slots in every cluster. */
export const SLOTS = 16384;

/** A string is hashed as UTF-8. */
export type Key = string | Uint8Array;

const OPENING_BRACE = 0x7b;
const CLOSING_BRACE = 0x7d;
/** Up to this length, a call of the encoder takes longer than reading the characters one by one. */
const SHORT_TEXT_MAX = 28;

// Row n has the CRC16/XMODEM of each byte followed by n zero bytes. The look-ups for several bytes are then independent
// of each other, and the processor overlaps them. This method is known as slicing-by-8.
const TABLE = new Uint16Array(8 * 256);
for (let index = 0; index < TABLE.length; index++) {
  let crc = index < 256 ? index << 8 : TABLE[index - 256]!;
  for (let bit = 0; bit < 8; bit++) crc = crc & 0x8000 ? (crc << 1) ^ 0x1021 : crc << 1;
  TABLE[index] = crc;
}

const encoder = new TextEncoder();
const scratch = new Uint8Array(4096);
const scratchView = new DataView(scratch.buffer);

/** Returns the slot of a key. With `hasTags`, only its first `{tag}` counts, unless that is empty. */
export function keySlot(key: Key, hasTags: boolean): number {
  if (typeof key === "string") {
    const open = hasTags ? key.indexOf("{") : -1;
    const close = open < 0 ? -1 : key.indexOf("}", open);
    const text = close > open + 1 ? key.slice(open + 1, close) : key;
    return (text.length <= SHORT_TEXT_MAX ? hashShortText(text) : hashText(text)) & (SLOTS - 1);
  }
  if (!(key instanceof Uint8Array)) throw new TypeError(`invalid key: expected a string or bytes, not ${typeof key}`);
  const open = hasTags ? key.indexOf(OPENING_BRACE) : -1;
  const close = open < 0 ? -1 : key.indexOf(CLOSING_BRACE, open);
  return hashBytes(close > open + 1 ? key.subarray(open + 1, close) : key) & (SLOTS - 1);
}

/** Encodes as it goes. */
function hashShortText(text: string): number {
  const table = TABLE;
  let crc = 0;
  for (let at = 0, end = text.length; at < end; at++) {
    const unit = text.charCodeAt(at);
    if (unit < 0x80) {
      crc = ((crc & 0xff) << 8) ^ table[(crc >> 8) ^ unit]!;
    } else if (unit < 0x800) {
      crc ^= 0xc080 | ((unit >> 6) << 8) | (unit & 0x3f);
      crc = table[256 + (crc >> 8)]! ^ table[crc & 0xff]!;
    } else if ((unit & 0xf800) !== 0xd800) {
      crc ^= 0xe080 | ((unit >> 12) << 8) | ((unit >> 6) & 0x3f);
      crc = table[512 + (crc >> 8)]! ^ table[256 + (crc & 0xff)]! ^ table[0x80 | (unit & 0x3f)]!;
    } else {
      const point = text.codePointAt(at++)!;
      // The encoder replaces a lone surrogate.
      if (point <= 0xffff) return hashText(text);
      const high = 0xf080 | ((point >> 18) << 8) | ((point >> 12) & 0x3f);
      const low = 0x8080 | (((point >> 6) & 0x3f) << 8) | (point & 0x3f);
      crc = lookUpWord(((crc ^ high) << 16) | low, 0);
    }
  }
  return crc;
}

function hashText(text: string): number {
  // A UTF-16 code unit takes up to three bytes.
  if (text.length * 3 > scratch.length) return hashBytes(encoder.encode(text));
  return addScratch(0, encoder.encodeInto(text, scratch).written);
}

/** Copies the bytes, because a new `DataView` for each key costs more. */
function hashBytes(bytes: Uint8Array): number {
  let crc = 0;
  let rest = bytes;
  for (; rest.length > scratch.length; rest = rest.subarray(scratch.length)) {
    scratch.set(rest.subarray(0, scratch.length));
    crc = addScratch(crc, scratch.length);
  }
  scratch.set(rest);
  return addScratch(crc, rest.length);
}

function addScratch(initial: number, length: number): number {
  let crc = initial;
  let at = 0;
  for (; at + 8 <= length; at += 8) {
    crc = lookUpWord(scratchView.getInt32(at) ^ (crc << 16), 4 * 256) ^ lookUpWord(scratchView.getInt32(at + 4), 0);
  }
  for (; at < length; at++) crc = ((crc & 0xff) << 8) ^ TABLE[(crc >> 8) ^ scratch[at]!]!;
  return crc;
}

function lookUpWord(word: number, row: number): number {
  return (
    TABLE[row + 768 + (word >>> 24)]! ^
    TABLE[row + 512 + ((word >> 16) & 0xff)]! ^
    TABLE[row + 256 + ((word >> 8) & 0xff)]! ^
    TABLE[row + (word & 0xff)]!
  );
}
