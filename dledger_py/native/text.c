/* Reads and writes UTF-8. Like Python's decoder, it rejects overlong forms and surrogates. */

#include "native.h"

/* Read one code point from a non-empty span. Return -1, without advancing, if it is invalid. */
int32_t take_code_point(Span *rest) {
    static const int32_t SMALLEST[] = {0, 0, 0x80, 0x800, 0x10000}; /* by encoded size */
    uint8_t first = (uint8_t)*rest->at;
    int size = first < 0x80 ? 1 : first < 0xC0 ? 0 : first < 0xE0 ? 2 : first < 0xF0 ? 3 : 4;
    if (!size || first >= 0xF8 || size > rest->size)
        return -1;
    int32_t point = size == 1 ? first : first & (0x7F >> size);
    for (int i = 1; i < size; i++) {
        if ((rest->at[i] & 0xC0) != 0x80)
            return -1;
        point = point << 6 | (rest->at[i] & 0x3F);
    }
    if (point < SMALLEST[size] || point > 0x10FFFF || is_surrogate(point))
        return -1;
    *rest = (Span){rest->at + size, rest->size - size};
    return point;
}

/* Write a valid code point in at most four bytes. */
char *put_code_point(char *to, int32_t point) {
    static const uint8_t PREFIXES[] = {0, 0xC0, 0xE0, 0xF0};
    int more = (point >= 0x80) + (point >= 0x800) + (point >= 0x10000);
    *to++ = (char)(PREFIXES[more] | point >> 6 * more);
    while (more--)
        *to++ = (char)(0x80 | (point >> 6 * more & 0x3F));
    return to;
}

bool is_utf8(Span text) {
    uint8_t all = 0;
    for (Py_ssize_t i = 0; i < text.size; i++)
        all |= (uint8_t)text.at[i];
    while (all >= 0x80 && text.size)
        if (take_code_point(&text) < 0)
            return false;
    return true;
}
