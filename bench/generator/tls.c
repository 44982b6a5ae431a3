/* TLS on memory buffers, so that a connection makes the same system calls as without it. The
 * server's certificate is not verified. Without OpenSSL's headers, --tls is refused. */

#include "generator.h"

#ifdef WITH_TLS

#include <openssl/ssl.h>

enum { RECORD_BYTES = 16 << 10 };

void tls_start(struct connection *c) {
    static SSL_CTX *context;
    if (!context)
        context = SSL_CTX_new(TLS_client_method());
    if (!context || !(c->tls = SSL_new(context)))
        die("cannot set up TLS");
    SSL_set_bio(c->tls, BIO_new(BIO_s_mem()), BIO_new(BIO_s_mem()));
    SSL_connect(c->tls);
}

bool tls_is_established(const struct connection *c) { return SSL_is_init_finished(c->tls); }

void tls_encrypt(struct connection *c) {
    size_t plain_at = c->out.start + c->encrypted_bytes;
    if (plain_at < c->out.end &&
        SSL_write(c->tls, c->out.bytes + plain_at, (int)(c->out.end - plain_at)) <= 0)
        die("%s: cannot encrypt", c->address);
    c->out.end = plain_at;
    size_t size = BIO_ctrl_pending(SSL_get_wbio(c->tls));
    BIO_read(SSL_get_wbio(c->tls), buffer_room(&c->out, size), (int)size);
    c->out.end += size;
    c->encrypted_bytes += size;
}

bool tls_decrypt(struct connection *c, const uint8_t *received, size_t size) {
    BIO_write(SSL_get_rbio(c->tls), received, (int)size);
    int count;
    while ((count = SSL_read(c->tls, buffer_room(&c->in, RECORD_BYTES), RECORD_BYTES)) > 0)
        c->in.end += (size_t)count;
    return SSL_get_error(c->tls, count) == SSL_ERROR_WANT_READ;
}

void tls_free(struct connection *c) { SSL_free(c->tls); }

#else

void tls_start(struct connection *c) {
    die("%s: --tls needs OpenSSL: apt install libssl-dev, and build again", c->address);
}

bool tls_is_established(const struct connection *c) { return c->tls; }
void tls_encrypt(struct connection *) {}
bool tls_decrypt(struct connection *, const uint8_t *, size_t) { return false; }
void tls_free(struct connection *) {}

#endif
