/* LD_PRELOAD library that resolves a name to the IP address in the file $DNS_SHIM_DIR/NAME.
 * A name without a file does not resolve. Each lookup takes longer than the timeout of a heartbeat. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <netdb.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

int getaddrinfo(const char *name, const char *service, const struct addrinfo *hints, struct addrinfo **result) {
    char path[4096], address[64];
    usleep(400 * 1000);
    snprintf(path, sizeof path, "%s/%s", getenv("DNS_SHIM_DIR"), name);
    FILE *file = fopen(path, "re");
    if (!file) return EAI_NONAME;
    int fields = fscanf(file, "%63s", address);
    fclose(file);
    __typeof__(getaddrinfo) *real = dlsym(RTLD_NEXT, "getaddrinfo");
    return fields == 1 ? real(address, service, hints, result) : EAI_NONAME;
}
