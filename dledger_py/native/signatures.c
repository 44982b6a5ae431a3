/* Checks that a send is signed by a user who may publish to its topic (see
 * remoting/wire/signatures.py).
 *
 * SHA-1 comes from OpenSSL through `hashlib` objects, which avoids a build dependency. */

#include "native.h"

enum { DIGEST_BYTES = 20, SIGNATURE_BYTES = 28, VALUES_BYTES = 8192 /* on the stack */ };

static PyObject *copy_name, *update_name, *digest_name;

bool intern_hash_methods(void) {
    return (copy_name = PyUnicode_InternFromString("copy")) &&
           (update_name = PyUnicode_InternFromString("update")) &&
           (digest_name = PyUnicode_InternFromString("digest"));
}

/* Return the inner and outer states of the user's HMAC, or None if the guard provides no secret.
 * Return NULL if an exception was raised. */
static PyObject *ask_guard(Verifier *verifier, PyObject *connection, PyObject *key_and_topic) {
    PyObject *secret = PyObject_CallFunctionObjArgs(verifier->publisher_secret, connection,
                                                    PyTuple_GetItem(key_and_topic, 0),
                                                    PyTuple_GetItem(key_and_topic, 1), NULL);
    if (!secret || secret == Py_None)
        return secret;
    PyObject *states = PyObject_CallFunctionObjArgs(verifier->hmac_states, secret, NULL);
    Py_DECREF(secret);
    return states;
}

static Outcome look_up_states(Verifier *verifier, PyObject *connection, Span key, Span topic) {
    if (verifier->inner && equals(key, verifier->access_key) && equals(topic, verifier->topic))
        return DONE;
    verifier->inner = NULL;
    verifier->access_key = key;
    verifier->topic = topic;
    if (!verifier->asked && !(verifier->asked = PyDict_New()))
        return FAILED;
    PyObject *key_and_topic = Py_BuildValue("s#s#", key.at, key.size, topic.at, topic.size);
    if (!key_and_topic)
        return FAILED;
    PyObject *states = PyDict_GetItem(verifier->asked, key_and_topic);
    if (!states) {
        PyObject *answer = ask_guard(verifier, connection, key_and_topic);
        if (answer && PyDict_SetItem(verifier->asked, key_and_topic, answer) == 0)
            states = answer;
        Py_XDECREF(answer);
    }
    Py_DECREF(key_and_topic);
    if (states == Py_None)
        return DECLINED;
    return states && PyArg_ParseTuple(states, "OO", &verifier->inner, &verifier->outer) ? DONE
                                                                                        : FAILED;
}

/* Return the digest of `state` updated with `data`, and release `data`. Return NULL if an exception
 * was raised. */
static PyObject *digest_of(PyObject *state, PyObject *data) {
    PyObject *hash = data ? PyObject_CallMethodObjArgs(state, copy_name, NULL) : NULL;
    PyObject *none = hash ? PyObject_CallMethodObjArgs(hash, update_name, data, NULL) : NULL;
    PyObject *digest = none ? PyObject_CallMethodObjArgs(hash, digest_name, NULL) : NULL;
    Py_XDECREF(none);
    Py_XDECREF(hash);
    Py_XDECREF(data);
    return digest;
}

static PyObject *join(Span one, Span other) {
    PyObject *joined = PyBytes_FromStringAndSize(NULL, one.size + other.size);
    if (joined)
        put_span(put_span(PyBytes_AsString(joined), one), other);
    return joined;
}

/* Decode a signature. Only canonical Base64 is accepted, because the Python code compares the
 * strings. Decoding the received signature, instead of encoding the expected one, keeps secret
 * bytes out of table lookups. */
static bool decode_base64(Span text, uint8_t digest[DIGEST_BYTES]) {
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
            *digest++ = (uint8_t)(bits >> (count -= 8));
    }
    return (bits & 3) == 0; /* The two leftover bits must be zero. */
}

static bool equals_in_constant_time(const uint8_t *sent, const char *expected) {
    volatile uint8_t difference = 0;
    for (int i = 0; i < DIGEST_BYTES; i++)
        difference |= sent[i] ^ (uint8_t)expected[i];
    return !difference;
}

Outcome verify_send(Verifier *verifier, PyObject *connection, const SendHeader *header, Span body) {
    char values[VALUES_BYTES];
    uint8_t sent[DIGEST_BYTES];
    Span key = header->fields[ACCESS_KEY];
    if (header->size > VALUES_BYTES || !key.size || memchr(key.at, '\\', key.size) ||
        !decode_base64(header->fields[SIGNATURE], sent))
        return DECLINED;
    Outcome outcome = look_up_states(verifier, connection, key, header->topic);
    if (outcome != DONE)
        return outcome;

    PyObject *content = join((Span){values, write_signed_values(header, values)}, body);
    PyObject *expected = digest_of(verifier->outer, digest_of(verifier->inner, content));
    Py_ssize_t size = expected ? PyBytes_Size(expected) : -1;
    bool valid = size == DIGEST_BYTES && equals_in_constant_time(sent, PyBytes_AsString(expected));
    Py_XDECREF(expected);
    return size < 0 ? FAILED : valid ? DONE : DECLINED;
}
