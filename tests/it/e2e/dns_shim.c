/* LD_PRELOAD library that resolves a name to the IP addresses in the file $DNS_SHIM_DIR/NAME.
 * A name without a file does not resolve. Each lookup is a line of $DNS_SHIM_DIR/lookups.log.
 * With $DNS_SHIM_SLOW, it takes longer than the timeout of a heartbeat. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <netdb.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

int getaddrinfo(const char *name, const char *service, const struct addrinfo *hints, struct addrinfo **result) {
    char path[4096], address[64];
    if (getenv("DNS_SHIM_SLOW")) usleep(400 * 1000);
    snprintf(path, sizeof path, "%s/lookups.log", getenv("DNS_SHIM_DIR"));
    FILE *log = fopen(path, "ae");
    if (!log) return EAI_SYSTEM;
    fprintf(log, "%s\n", name);
    fclose(log);

    snprintf(path, sizeof path, "%s/%s", getenv("DNS_SHIM_DIR"), name);
    FILE *file = fopen(path, "re");
    if (!file) return EAI_NONAME;
    __typeof__(getaddrinfo) *real = dlsym(RTLD_NEXT, "getaddrinfo");
    struct addrinfo **end = result;
    while (fscanf(file, "%63s", address) == 1 && real(address, service, hints, end) == 0) {
        while (*end) end = &(*end)->ai_next;
    }
    fclose(file);
    return end == result ? EAI_NONAME : 0;
}
