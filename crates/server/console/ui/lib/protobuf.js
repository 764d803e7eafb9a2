// Reads the wire format of Protocol Buffers without a schema.

/**
 * Returns the fields of a message as `{ number, value }`, or null if the bytes aren't a message. Length-delimited values
 * are byte strings; all others are BigInts.
 */
export function readFields(bytes) {
  let offset = 0;

  function varint() {
    let value = 0n;
    for (let shift = 0n; shift < 70n && offset < bytes.length; shift += 7n) {
      const byte = bytes.charCodeAt(offset++);
      value |= BigInt(byte & 0x7f) << shift;
      if (byte < 0x80) return BigInt.asIntN(64, value);
    }
    return null;
  }

  function take(length) {
    if (length === null || length < 0 || length > bytes.length - offset) return null;
    return bytes.slice(offset, (offset += Number(length)));
  }

  function fixed(length) {
    const taken = take(length);
    return taken && [...taken].reduceRight((value, byte) => (value << 8n) | BigInt(byte.charCodeAt(0)), 0n);
  }

  const readers = { 0: varint, 1: () => fixed(8), 2: () => take(varint()), 5: () => fixed(4) };
  const fields = [];
  while (offset < bytes.length) {
    const tag = varint();
    if (tag === null || tag < 8n || tag >= 1n << 32n) return null;

    const value = readers[tag & 7n]?.() ?? null;
    if (value === null) return null;
    fields.push({ number: Number(tag >> 3n), value });
  }
  return fields;
}
