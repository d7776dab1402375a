// Reads the numbers and strings that Avro and Protocol Buffers are made of. Reading past the end throws.

export class Reader {
  at = 0;

  constructor(bytes) {
    this.bytes = bytes;
  }

  get isAtEnd() {
    return this.at === this.bytes.length;
  }

  take(length) {
    if (!(length >= 0 && length <= this.bytes.length - this.at)) throw new RangeError("it ends too early");
    return this.bytes.subarray(this.at, (this.at += Number(length)));
  }

  view(length) {
    const { buffer, byteOffset } = this.take(length);
    return new DataView(buffer, byteOffset, length);
  }

  varint() {
    for (let [value, shift] = [0n, 0n]; shift < 70n; shift += 7n) {
      const [byte] = this.take(1);
      value |= BigInt(byte & 127) << shift;
      if (byte < 128) return value;
    }
    throw new RangeError("a number has more than 64 bits");
  }

  zigzag() {
    const value = this.varint();
    return (value >> 1n) ^ -(value & 1n);
  }

  /** As JSON text, like `double`. */
  float() {
    return real(Number(this.view(4).getFloat32(0, true).toPrecision(7)));
  }

  double() {
    return real(this.view(8).getFloat64(0, true));
  }
}

const real = (number) => (Number.isFinite(number) ? String(number) : `"${number}"`);

export const utf8 = (bytes) => new TextDecoder("utf-8", { fatal: true }).decode(bytes);

/** Bytes as a JSON string of hexadecimal digits. */
export const hexString = (bytes) => `"0x${Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join("")}"`;
