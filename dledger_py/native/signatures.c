/* Checks that a send is signed by a user who may publish to its topic (see
 * remoting/wire/signatures.py), and that a member vouches for a forwarded send's origin (see
 * access/forwarding.py). */

#include "native.h"

enum { DIGEST_BYTES = 20, SIGNATURE_BYTES = 28, VALUES_BYTES = 8192 /* on the stack */ };
enum { ORIGIN_TEXT_MAX = 99 /* Its length has at most two digits. */ };

/* Set `verifier->secret`, and decline if the guard provides none. */
static Outcome look_up_secret(Verifier *verifier, PyObject *connection, Span key, Span topic,
                              Span source) {
    if (verifier->secret && equals(key, verifier->access_key) && equals(topic, verifier->topic) &&
        equals(source, verifier->source))
        return DONE;
    verifier->secret = NULL;
    verifier->source = source;
    verifier->access_key = key;
    verifier->topic = topic;
    if (!verifier->asked && !(verifier->asked = PyDict_New()))
        return FAILED;
    PyObject *question =
        Py_BuildValue("s#s#s#", key.at, key.size, topic.at, topic.size, source.at, source.size);
    if (!question)
        return FAILED;
    PyObject *secret = PyDict_GetItem(verifier->asked, question);
    if (!secret) {
        PyObject *answer = PyObject_CallFunctionObjArgs(
            verifier->publisher_secret, connection, PyTuple_GetItem(question, 0),
            PyTuple_GetItem(question, 1), PyTuple_GetItem(question, 2), NULL);
        if (answer && PyDict_SetItem(verifier->asked, question, answer) == 0)
            secret = answer;
        Py_XDECREF(answer);
    }
    Py_DECREF(question);
    if (secret == Py_None)
        return DECLINED;
    return (verifier->secret = secret) ? DONE : FAILED;
}

/* Decode a signature. Only canonical Base64 is accepted, because the Python code compares the
 * strings. Decoding the received signature, instead of encoding the expected one, keeps secret
 * bytes out of table lookups. */
static bool decode_base64(Span text, char digest[DIGEST_BYTES]) {
    static const char DIGITS[] = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    if (text.size != SIGNATURE_BYTES || text.at[SIGNATURE_BYTES - 1] != '=')
        return false;
    unsigned bits = 0, count = 0;
    for (int i = 0; i < SIGNATURE_BYTES - 1; i++) {
        const char *digit = memchr(DIGITS, text.at[i], sizeof DIGITS - 1);
        if (!digit)
            return false;
        bits = bits << 6 | (unsigned)(digit - DIGITS);
        if ((count += 6) >= 8)
            *digest++ = (char)(bits >> (count -= 8));
    }
    return (bits & 3) == 0; /* The two leftover bits must be zero. */
}

static bool equals_in_constant_time(const char *sent, const char *expected, int size) {
    volatile char difference = 0;
    for (int i = 0; i < size; i++)
        difference |= sent[i] ^ expected[i];
    return !difference;
}

/* Check that a value of a member's signature is short, and is the same with and without JSON. */
bool is_origin_text(Span text) {
    for (Py_ssize_t i = 0; i < text.size; i++)
        if (text.at[i] < ' ' || text.at[i] > '~' || text.at[i] == '"' || text.at[i] == '\\')
            return false;
    return text.size <= ORIGIN_TEXT_MAX;
}

/* Write a member's signature, like `forwarding._signature`. */
Outcome sign_origin(PyObject *secret, Span member, Span client, Span signature, char *to) {
    Span values[] = {member, client, signature};
    char content[3 * (sizeof "99:" + ORIGIN_TEXT_MAX)], *end = content;
    for (Span *value = values; value < values + 3; value++) {
        if (!is_origin_text(*value))
            return DECLINED;
        end = put_span(put_decimal(end, value->size), LITERAL(":"));
        end = value->size ? put_span(end, *value) : end;
    }
    char digest[MEMBER_SIGNATURE_BYTES / 2];
    if (!write_hmac(&sha256, secret, (Span){content, end - content}, LITERAL(""), digest))
        return FAILED;
    for (int i = 0; i < MEMBER_SIGNATURE_BYTES; i++) {
        int digit = digest[i / 2] >> (i % 2 ? 0 : 4) & 15;
        to[i] = (char)('0' + digit + (digit > 9) * ('a' - '0' - 10));
    }
    return DONE;
}

/* Find the client's IP address, like `forwarding.verified_client_address`. */
static Outcome verify_origin(const Verifier *verifier, const Span *fields, Span *source) {
    Span client = fields[CLIENT_ADDRESS], sent = fields[MEMBER_SIGNATURE];
    const char *colon = client.at ? memchr(client.at, ':', client.size) : NULL;
    if (!colon || sent.size != MEMBER_SIGNATURE_BYTES)
        return DECLINED;
    *source = (Span){client.at, colon - client.at}; /* The caller accepts only IPv4. */
    for (Py_ssize_t i = 0; i < PyTuple_Size(verifier->member_secrets); i++) {
        char expected[MEMBER_SIGNATURE_BYTES];
        Outcome outcome = sign_origin(PyTuple_GetItem(verifier->member_secrets, i),
                                      fields[FORWARDED_BY], client, fields[SIGNATURE], expected);
        if (outcome != DONE || equals_in_constant_time(sent.at, expected, sizeof expected))
            return outcome;
    }
    return DECLINED;
}

Outcome verify_send(Verifier *verifier, PyObject *connection, const SendHeader *header, Span body) {
    char values[VALUES_BYTES], sent[DIGEST_BYTES], expected[DIGEST_BYTES];
    Span key = header->fields[ACCESS_KEY];
    if (header->size > VALUES_BYTES || !key.size || memchr(key.at, '\\', key.size) ||
        !decode_base64(header->fields[SIGNATURE], sent))
        return DECLINED;
    Span source = LITERAL(""); /* The guard then uses the connection's address. */
    Outcome outcome =
        has_forwarding_fields(header) ? verify_origin(verifier, header->fields, &source) : DONE;
    if (outcome == DONE)
        outcome = look_up_secret(verifier, connection, key, header->topic, source);
    if (outcome != DONE)
        return outcome;

    Span signed_values = {values, write_signed_values(header, values)};
    if (!write_hmac(&sha1, verifier->secret, signed_values, body, expected))
        return FAILED;
    return equals_in_constant_time(sent, expected, DIGEST_BYTES) ? DONE : DECLINED;
}
