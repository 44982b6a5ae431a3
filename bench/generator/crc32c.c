/* CRC-32C, using the CPU's instruction where available. A lookup table would take longer than all
 * the generator's other work for a message. */

#include "generator.h"

#include <string.h>

static uint32_t by_table(uint32_t crc, const uint8_t *at, size_t size) {
    static uint32_t table[256];
    if (table[1] == 0)
        for (uint32_t byte = 0; byte < 256; byte++) {
            table[byte] = byte;
            for (int bit = 0; bit < 8; bit++)
                table[byte] = table[byte] >> 1 ^ (table[byte] & 1 ? 0x82F63B78u : 0);
        }
    while (size-- > 0)
        crc = crc >> 8 ^ table[(crc ^ *at++) & 0xFF];
    return crc;
}

#ifdef __x86_64__
[[gnu::target("sse4.2")]]
static uint32_t by_instruction(uint32_t crc, const uint8_t *at, size_t size) {
    for (uint64_t word; size >= sizeof word; at += sizeof word, size -= sizeof word) {
        memcpy(&word, at, sizeof word);
        crc = (uint32_t)__builtin_ia32_crc32di(crc, word);
    }
    return by_table(crc, at, size);
}
#endif

uint32_t crc32c(const uint8_t *at, size_t size) {
#ifdef __x86_64__
    if (__builtin_cpu_supports("sse4.2"))
        return ~by_instruction(UINT32_MAX, at, size);
#endif
    return ~by_table(UINT32_MAX, at, size);
}
