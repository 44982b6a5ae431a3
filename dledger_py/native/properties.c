/* Searches the UTF-8 properties of a message. Each property is encoded as the key, byte 0x01, the
 * value, and byte 0x02. */

#include "native.h"

/* Return the last occurrence of a non-empty word, or NULL. For strings this short, memchr is faster
 * than memmem, which builds a table first. */
static const char *find_last(Span text, Span word) {
    const char *found = NULL, *end = text.at + text.size;
    for (const char *at = text.at; (at = memchr(at, word.at[0], end - at)); at++)
        if (end - at >= word.size && memcmp(at, word.at, word.size) == 0)
            found = at;
    return found;
}

/* Check whether the properties contain any of `words`, a tuple of bytes objects. An element of any
 * other type counts as a match. */
bool contains_any(Span properties, PyObject *words) {
    for (Py_ssize_t i = 0, count = PyTuple_Size(words); i < count; i++) {
        PyObject *word = PyTuple_GetItem(words, i);
        if (!PyBytes_CheckExact(word) ||
            find_last(properties, (Span){PyBytes_AsString(word), PyBytes_Size(word)}))
            return true;
    }
    return false;
}

/* Find the value of a property. `key` must end with its separator. The value is empty if the key is
 * missing. Return false if the key matches the end of a longer word or has no value. */
bool find_property(Span properties, Span key, Span *value) {
    const char *at = find_last(properties, key), *end = properties.at + properties.size;
    *value = LITERAL("");
    if (!at)
        return true;
    const char *start = at + key.size, *stop = memchr(start, '\2', end - start);
    *value = (Span){start, (stop ? stop : end) - start};
    return value->size && (at == properties.at || at[-1] == '\2');
}

/* Compute Java's String.hashCode of the tag, or 0 if there is no tag. */
bool find_tags_code(Span properties, int *code) {
    Span tag;
    if (!find_property(properties, LITERAL("TAGS\1"), &tag))
        return false;
    uint32_t hash = 0;
    while (tag.size) {
        int32_t point = take_code_point(&tag);
        if (point < 0)
            return false;
        if (point >= 0x10000) { /* Java hashes the two UTF-16 units separately. */
            hash = 31 * hash + HIGH_SURROGATE + (point - 0x10000) / SURROGATE_COUNT;
            point = LOW_SURROGATE + point % SURROGATE_COUNT;
        }
        hash = 31 * hash + point;
    }
    *code = (int32_t)hash;
    return true;
}
