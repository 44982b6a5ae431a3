/* RocketMQ's request signature: HMAC (RFC 2104) with SHA-1 (RFC 3174), in Base64. It is implemented
 * here so that the generator needs no library. Signing happens before the measurement. */

#include "generator.h"

#include <string.h>

enum { BLOCK_BYTES = 64, DIGEST_BYTES = 20 };

static uint32_t rotated(uint32_t word, int bits) { return word << bits | word >> (32 - bits); }

static void add_block(uint32_t state[5], const uint8_t *block) {
    uint32_t w[80], a = state[0], b = state[1], c = state[2], d = state[3], e = state[4];
#pragma GCC unroll 80
    for (int t = 0; t < 80; t++) {
        w[t] = t < 16 ? read_u32(block + 4 * t)
                      : rotated(w[t - 3] ^ w[t - 8] ^ w[t - 14] ^ w[t - 16], 1);
        uint32_t mixed = t < 20   ? ((b & c) | (~b & d)) + 0x5A827999
                         : t < 40 ? (b ^ c ^ d) + 0x6ED9EBA1
                         : t < 60 ? ((b & c) | (b & d) | (c & d)) + 0x8F1BBCDC
                                  : (b ^ c ^ d) + 0xCA62C1D6;
        uint32_t next = rotated(a, 5) + mixed + e + w[t];
        e = d, d = c, c = rotated(b, 30), b = a, a = next;
    }
    state[0] += a, state[1] += b, state[2] += c, state[3] += d, state[4] += e;
}

/* Compute the SHA-1 hash of the padded secret followed by the data. */
static void keyed_hash(const char *secret, uint8_t pad, const uint8_t *at, size_t size,
                       uint8_t *digest) {
    uint32_t state[5] = {0x67452301, 0xEFCDAB89, 0x98BADCFE, 0x10325476, 0xC3D2E1F0};
    uint8_t first[BLOCK_BYTES], last[2 * BLOCK_BYTES] = {};
    uint64_t bits = 8 * (uint64_t)(BLOCK_BYTES + size);
    for (int i = 0; i < BLOCK_BYTES; i++)
        first[i] = pad ^ (uint8_t)(*secret ? *secret++ : 0);
    add_block(state, first);
    for (; size >= BLOCK_BYTES; at += BLOCK_BYTES, size -= BLOCK_BYTES)
        add_block(state, at);
    memcpy(last, at, size);
    last[size] = 0x80;
    size_t end = size + sizeof bits < BLOCK_BYTES ? BLOCK_BYTES : sizeof last;
    write_u64(last + end - sizeof bits, bits);
    for (size_t start = 0; start < end; start += BLOCK_BYTES)
        add_block(state, last + start);
    for (int i = 0; i < 5; i++)
        write_u32(digest + 4 * i, state[i]);
}

void signature_write(uint8_t *to, const char *secret, const uint8_t *content, size_t size) {
    static const char DIGITS[] = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    uint8_t inner[DIGEST_BYTES], digest[DIGEST_BYTES + 1] = {};
    keyed_hash(secret, 0x36, content, size, inner);
    keyed_hash(secret, 0x5C, inner, sizeof inner, digest);
    for (int bit = 0; bit < 8 * DIGEST_BYTES; bit += 6)
        *to++ = (uint8_t)DIGITS[read_u16(digest + bit / 8) >> (10 - bit % 8) & 63];
    *to = '=';
}
