/* Runs a target once for each file, with any C compiler: CI has no libFuzzer. */
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

int main(int count, char **paths)
{
    for (int i = 1; i < count; i++) {
        FILE *file = fopen(paths[i], "rb");
        if (file == NULL || fseek(file, 0, SEEK_END) != 0)
            return 2;
        size_t size = (size_t)ftell(file);
        /* Its exact size, so that the sanitiser sees a read beyond the end. */
        uint8_t *data = malloc(size);
        rewind(file);
        if (fread(data, 1, size, file) != size)
            return 2;
        fclose(file);
        fprintf(stderr, "%s\n", paths[i]);
        LLVMFuzzerTestOneInput(data, size);
        free(data);
    }
    return 0;
}
