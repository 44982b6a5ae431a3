/* Parses a serialised `SendMessageRequest` that has one normal or FIFO message, and encodes the
 * message's properties. This does the work of protobuf, `properties_of` and `properties.encode`.
 * A request is declined if it has an unknown or repeated field, or if Python might reject it.
 *
 * The input is untrusted network data. Each `take` function stays within the bounds of `rest`, and
 * advances `rest` past the bytes that it has read. */

#include "native.h"

enum { VARINT = 0, DELIMITED = 2, NUMBER_MAX = 18 };
enum { REPEATED_MAX = 32, PROPERTIES_BYTES = 4096 }; /* Both are below the proxy's limits. */
enum { ID_BYTES_MAX = 255, GROUP_BYTES_MAX = 63 };   /* proxy/produce/properties.py */
enum { GZIP = 2, FIFO = 2 };                         /* the highest accepted enum values */

/* The field numbers of `Message` and of `SystemProperties`. */
enum { TOPIC = 1, USER_PROPERTIES, SYSTEM_PROPERTIES, BODY };
enum { TAG = 1, KEYS, MESSAGE_ID, DIGEST, ENCODING, TYPE, BORN_TIME, BORN_HOST };
enum { GROUP = 17, TRACE_CONTEXT };

/* A parsed protobuf message. Absent fields are empty or zero. */
typedef struct {
    Span spans[NUMBER_MAX + 1];
    int64_t integers[NUMBER_MAX + 1];
    Span repeated[REPEATED_MAX];
    int repeated_count;
} Parsed;

/* Read a varint of at most 56 bits in its shortest form. */
static bool take_varint(Span *rest, int64_t *value) {
    *value = 0;
    for (int shift = 0; shift < 56 && rest->size; shift += 7) {
        uint8_t byte = *rest->at++;
        rest->size--;
        *value |= (int64_t)(byte & 0x7F) << shift;
        if (byte < 0x80)
            return byte || !shift;
    }
    return false;
}

/* Parse a message. `schema` has a letter for each field number, starting at 1: `d` for a delimited
 * field, `r` for the repeated one, `v` for a varint, and `-` for a field that is declined. */
static bool parse(Span rest, const char *schema, Parsed *parsed) {
    int64_t key, value, numbers = strlen(schema), seen = 0;
    memset(parsed->spans, 0, sizeof parsed->spans);
    memset(parsed->integers, 0, sizeof parsed->integers);
    parsed->repeated_count = 0;
    while (rest.size) {
        if (!take_varint(&rest, &key) || !take_varint(&rest, &value))
            return false;
        int64_t number = key >> 3;
        char kind = number >= 1 && number <= numbers ? schema[number - 1] : '-';
        if (kind == '-' || (key & 7) != (kind == 'v' ? VARINT : DELIMITED) || seen >> number & 1)
            return false;
        seen |= (int64_t)(kind != 'r') << number;
        if (kind == 'v') {
            parsed->integers[number] = value;
            continue;
        }
        if (value > rest.size || (kind == 'r' && parsed->repeated_count == REPEATED_MAX))
            return false;
        if (kind == 'r')
            parsed->repeated[parsed->repeated_count++] = (Span){rest.at, value};
        else
            parsed->spans[number] = (Span){rest.at, value};
        rest = (Span){rest.at + value, rest.size - value};
    }
    return true;
}

static bool is_ascii(Span text) {
    for (Py_ssize_t i = 0; i < text.size; i++)
        if (text.at[i] & 0x80)
            return false;
    return true;
}

/* Check that UTF-8 text has no control characters and starts with a character that is not white
 * space. The first bytes C2, E1 and E2, and the sequence E3 80, cover all non-ASCII white space. */
static bool is_plain(Span text) {
    const uint8_t *bytes = (const uint8_t *)text.at;
    if (!text.size || bytes[0] == ' ' || bytes[0] == 0xC2 || bytes[0] == 0xE1 || bytes[0] == 0xE2 ||
        (bytes[0] == 0xE3 && text.size > 1 && bytes[1] == 0x80))
        return false;
    for (Py_ssize_t i = 0; i < text.size; i++)
        if (bytes[i] < ' ' || bytes[i] == 0x7F || (i && bytes[i - 1] == 0xC2 && bytes[i] < 0xA0))
            return false;
    return true;
}

typedef struct {
    char bytes[PROPERTIES_BYTES];
    Py_ssize_t size;
} Properties;

/* Append plain text and the separator that follows it. */
static bool add(Properties *properties, Span text, char separator) {
    if (!is_plain(text) || text.size >= PROPERTIES_BYTES - properties->size)
        return false;
    *put_span(properties->bytes + properties->size, text) = separator;
    properties->size += text.size + 1;
    return true;
}

static bool add_pair(Properties *properties, Span key, Span value) {
    return add(properties, key, '\1') && add(properties, value, '\2');
}

static int compare(Span one, Span other) {
    int order = memcmp(one.at, other.at, one.size < other.size ? one.size : other.size);
    return order ? order : (one.size > other.size) - (one.size < other.size);
}

/* Add the user properties in the order of their keys. UTF-8 sorts like Python's strings. */
static bool add_user_properties(Properties *properties, const Parsed *message, PyObject *declined) {
    Span keys[REPEATED_MAX], values[REPEATED_MAX];
    Parsed entry;
    for (int count = 0; count < message->repeated_count; count++) {
        if (!parse(message->repeated[count], "dd", &entry) || !entry.spans[1].size)
            return false;
        Span key = entry.spans[1];
        PyObject *name = PyBytes_FromStringAndSize(key.at, key.size);
        int is_declined = name ? PySet_Contains(declined, name) : -1, place = count;
        Py_XDECREF(name);
        for (; place && compare(key, keys[place - 1]) < 0; place--)
            keys[place] = keys[place - 1], values[place] = values[place - 1];
        if (is_declined || (place && equals(key, keys[place - 1])))
            return false;
        keys[place] = key, values[place] = entry.spans[2];
    }
    for (int i = 0; i < message->repeated_count; i++)
        if (!add_pair(properties, keys[i], values[i]))
            return false;
    return true;
}

static bool add_system_properties(Properties *properties, const Parsed *system) {
    Span tag = system->spans[TAG], group = system->spans[GROUP], id = system->spans[MESSAGE_ID];
    Span trace = system->spans[TRACE_CONTEXT], host = system->spans[BORN_HOST];
    if (tag.size && (memchr(tag.at, '|', tag.size) || !add_pair(properties, LITERAL("TAGS"), tag)))
        return false;
    if (system->repeated_count && !add(properties, LITERAL("KEYS"), '\1'))
        return false;
    for (int i = 0; i < system->repeated_count; i++)
        if (!add(properties, system->repeated[i], i + 1 < system->repeated_count ? ' ' : '\2'))
            return false;
    return group.size <= GROUP_BYTES_MAX && id.size <= ID_BYTES_MAX &&
           (!group.size || add_pair(properties, LITERAL("__SHARDINGKEY"), group)) &&
           (!trace.size || add_pair(properties, LITERAL("TRACE_CONTEXT"), trace)) &&
           add_pair(properties, LITERAL("__BORNHOST"), host) && is_ascii(host) &&
           host.at[host.size - 1] != ' ' && add_pair(properties, LITERAL("UNIQ_KEY"), id);
}

PyObject *read_grpc_send(PyObject *, PyObject *arguments) {
    Span data;
    PyObject *declined_keys;
    if (!PyArg_ParseTuple(arguments, "y#O!", &data.at, &data.size, &PyFrozenSet_Type,
                          &declined_keys))
        return NULL;
    Parsed request, message, topic, system, digest, born;
    Properties properties;
    properties.size = 0;
    bool accepted = parse(data, "d", &request) && parse(request.spans[1], "drdd", &message) &&
                    message.spans[BODY].size && parse(message.spans[TOPIC], "dd", &topic) &&
                    is_ascii(topic.spans[1]) && topic.spans[2].size &&
                    parse(message.spans[SYSTEM_PROPERTIES], "drddvvdd----v---dd", &system) &&
                    system.integers[ENCODING] <= GZIP && system.integers[TYPE] <= FIFO &&
                    parse(system.spans[DIGEST], "vd", &digest) && is_ascii(digest.spans[2]) &&
                    parse(system.spans[BORN_TIME], "vv", &born) && born.integers[1] < 1LL << 48 &&
                    born.integers[2] <= INT32_MAX &&
                    add_user_properties(&properties, &message, declined_keys) &&
                    add_system_properties(&properties, &system);
    if (!accepted)
        return result_of(PyErr_Occurred() ? FAILED : DECLINED, NULL);
    /* The separators are ASCII, so the properties are valid UTF-8 only if all their parts are. */
    Span name = topic.spans[2], body = message.spans[BODY], id = system.spans[MESSAGE_ID];
    Span group = system.spans[GROUP];
    long long born_ms = born.integers[1] * 1000 + born.integers[2] / 1000000;
    PyObject *result = Py_BuildValue(
        "s#y#s#z#iLs#", name.at, name.size, body.at, body.size, id.at, id.size,
        group.size ? group.at : NULL, group.size, system.integers[ENCODING] == GZIP, born_ms,
        properties.bytes, properties.size);
    if (result || !PyErr_ExceptionMatches(PyExc_UnicodeDecodeError))
        return result;
    PyErr_Clear();
    return result_of(DECLINED, NULL);
}
