/* A stand-in for libnvidia-ml.so.1. Each answer is a number in a file under $NVML_STUB, such as "1.action". */
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

typedef intptr_t Device; /* the index plus one */
typedef struct {
    unsigned id, scope;
    long long timestamp, latency;
    int type, status;
    union { unsigned small; unsigned long long large; } value;
} Field;

static int get(Device device, const char *name, int value) {
    char path[4096];
    if (device) snprintf(path, sizeof path, "%s/%d.%s", getenv("NVML_STUB"), (int)device - 1, name);
    else snprintf(path, sizeof path, "%s/%s", getenv("NVML_STUB"), name);
    FILE *file = fopen(path, "r");
    if (file) {
        if (fscanf(file, "%d", &value) != 1) abort();
        fclose(file);
    }
    return value;
}

int nvmlInit_v2(void) { sleep(get(0, "delay", 0)); return get(0, "init_error", 0); }
int nvmlInitWithFlags(unsigned flags) { return nvmlInit_v2(); }
int nvmlShutdown(void) { return 0; }
const char *nvmlErrorString(int code) { return "stub error"; }
int nvmlDeviceGetCount_v2(unsigned *count) { *count = get(0, "count", 2); return 0; }

int nvmlDeviceGetHandleByIndex_v2(unsigned index, Device *device) {
    *device = index + 1;
    return get(*device, "handle_error", 0);
}

int nvmlDeviceGetMaxMigDeviceCount(Device device, unsigned *count) { *count = 2; return 0; }

/* A GPU has at most one MIG device, in its second slot. Its handle is the GPU's, negated. */
int nvmlDeviceGetMigDeviceHandleByIndex(Device device, unsigned index, Device *mig) {
    *mig = -device;
    return index == 1 && get(device, "mig", 0) ? 0 : 6;
}

int nvmlDeviceGetUUID(Device device, char *text, unsigned size) {
    if (device < 0) snprintf(text, size, "MIG-%d", (int)-device - 1);
    else snprintf(text, size, "GPU-%d-%d", get(0, "serial", 0), (int)device - 1);
    return 0;
}

int nvmlDeviceGetName(Device device, char *text, unsigned size) { snprintf(text, size, "Stub"); return 0; }

int nvmlDeviceGetFieldValues(Device device, int count, Field *fields) {
    fields->type = 1;
    fields->status = fields->id == 230 ? get(device, "field_error", 0) : 2;
    fields->value.small = get(device, "action", 0);
    return get(device, "query_error", 0);
}

int nvmlDeviceGetTotalEccErrors(Device device, int is_uncorrected, int is_aggregate, unsigned long long *count) {
    *count = get(device, is_uncorrected && !is_aggregate ? "ecc" : "other_ecc", 0);
    return get(device, "query_error", 0);
}

int nvmlDeviceGetRemappedRows(Device device, unsigned *fixed, unsigned *unfixed, unsigned *pending, unsigned *failed) {
    *pending = get(device, "remap_pending", 0);
    *failed = get(device, "remap_failed", 0);
    return get(device, "query_error", 0);
}
