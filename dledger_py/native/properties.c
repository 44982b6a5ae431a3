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

static bool name_ends_at(Span raw, const char *at, Span name) {
    return at + 1 - raw.at >= name.size && memcmp(at + 1 - name.size, name.at, name.size) == 0;
}

/* Append the words of the value at `at`. It ends at byte 0 or 2, or where the name is repeated. */
static bool append_words(PyObject *words, Span raw, const char *at, Span name, char separator) {
    const char *word = at, *end = raw.at + raw.size;
    for (; at < end && *at && *at != '\2'; at++) {
        if (*at == '\1' && name_ends_at(raw, at, name)) {
            at -= name.size - 1;
            break;
        }
        if (*at == separator) {
            if (!append_new(words, PyBytes_FromStringAndSize(word, at - word)))
                return false;
            word = at + 1;
        }
    }
    return append_new(words, PyBytes_FromStringAndSize(word, at - word));
}

PyObject *find_keys(PyObject *, PyObject *arguments) {
    const Span keys = LITERAL("KEYS\1"), unique_key = LITERAL("UNIQ_KEY\1");
    Span raw;
    if (!PyArg_ParseTuple(arguments, "y#", &raw.at, &raw.size))
        return NULL;
    PyObject *words = PyList_New(0);
    bool appended = words != NULL;
    const char *end = raw.at + raw.size;
    for (const char *at = raw.at; appended && (at = memchr(at, '\1', end - at)); at++) {
        if (name_ends_at(raw, at, keys))
            appended = append_words(words, raw, at + 1, keys, ' ');
        else if (name_ends_at(raw, at, unique_key))
            appended = append_words(words, raw, at + 1, unique_key, '\0');
    }
    return result_of(appended ? DONE : FAILED, words);
}
