/* Computes HMACs (RFC 2104) with the OpenSSL library that Python has loaded.
 *
 * For a small message, the objects of `hashlib` cost more than the hashing, and linking to OpenSSL
 * would tie the wheel to one version. Its plain hash functions are therefore looked up at run time.
 * If they are not exported, or a key is longer than a block, `hmac.digest` is called instead. */

#include "native.h"

#include <dlfcn.h>

enum { BLOCK_BYTES = 64, CONTEXT_WORDS = 64 /* OpenSSL's contexts have at most 112 bytes. */ };

struct Hash {
    const char *name, *symbols[3];
    Py_ssize_t size;
    int (*init)(void *context);
    int (*update)(void *context, const void *data, size_t size);
    int (*final)(char *digest, void *context);
};

Hash sha1 = {"sha1", {"SHA1_Init", "SHA1_Update", "SHA1_Final"}, .size = 20};
Hash sha256 = {"sha256", {"SHA256_Init", "SHA256_Update", "SHA256_Final"}, .size = 32};

static PyObject *hmac_digest;

static void find_functions(Hash *hash, void *library) {
    hash->init = dlsym(library, hash->symbols[0]);
    hash->update = dlsym(library, hash->symbols[1]);
    hash->final = dlsym(library, hash->symbols[2]);
}

bool import_hashes() {
    PyObject *module = PyImport_ImportModule("_hashlib");
    PyObject *file = module ? PyModule_GetFilenameObject(module) : NULL;
    const char *path = file ? PyUnicode_AsUTF8AndSize(file, NULL) : NULL;
    /* A built-in module has no path, which selects the program itself. */
    void *library = dlopen(path, RTLD_LAZY | RTLD_NOLOAD);
    if (library) { /* The search includes the library's dependencies. */
        find_functions(&sha1, library);
        find_functions(&sha256, library);
    }
    PyErr_Clear();
    Py_XDECREF(file);
    Py_XDECREF(module);
    module = PyImport_ImportModule("hmac");
    hmac_digest = module ? PyObject_GetAttrString(module, "digest") : NULL;
    Py_XDECREF(module);
    return hmac_digest;
}

static bool hash_with_key(const Hash *hash, Span key, char pad, Span one, Span other, char *to) {
    uint64_t context[CONTEXT_WORDS];
    char block[BLOCK_BYTES] = {};
    put_span(block, key);
    for (int i = 0; i < BLOCK_BYTES; i++)
        block[i] ^= pad;
    return hash->init(context) && hash->update(context, block, BLOCK_BYTES) &&
           hash->update(context, one.at, one.size) && hash->update(context, other.at, other.size) &&
           hash->final(to, context);
}

bool write_hmac(const Hash *hash, PyObject *secret, Span one, Span other, char *to) {
    Span key = {PyBytes_AsString(secret), PyBytes_Size(secret)};
    if (!key.at)
        return false;
    if (hash->init && hash->update && hash->final && key.size <= BLOCK_BYTES &&
        hash_with_key(hash, key, 0x36, one, other, to) &&
        hash_with_key(hash, key, 0x5C, (Span){to, hash->size}, LITERAL(""), to))
        return true;
    PyObject *joined = PyBytes_FromStringAndSize(NULL, one.size + other.size);
    if (!joined)
        return false;
    put_span(put_span(PyBytes_AsString(joined), one), other);
    PyObject *digest = PyObject_CallFunction(hmac_digest, "ONs", secret, joined, hash->name);
    const char *bytes = digest ? PyBytes_AsString(digest) : NULL;
    if (bytes)
        memcpy(to, bytes, hash->size);
    Py_XDECREF(digest);
    return bytes;
}
