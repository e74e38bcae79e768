#define _GNU_SOURCE
#include "images.h"

#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <sys/mount.h>
#include <sys/stat.h>
#include <unistd.h>

#include "inside.h"
#include "root.h"

/* Like IMAGE_MOUNTS_MAX in prism_contract/limits.py. */
#define IMAGES_MAX 16
/* The total for all images. The launcher receives fewer descriptors than this. */
#define LAYERS_MAX 256
/* The kernel reads the options of a mount from one page. */
#define OPTIONS_MAX 4096
/* A tmpfs in which one image is assembled. After it is unmounted, only the part that the sandbox
 * gets remains. */
#define PLACE STAGE "/i"

static struct image {
    const char *subpath;
    int first_layer, layer_count; /* in `layers` */
} images[IMAGES_MAX];
static struct layer {
    int fd;
    bool of_snapshot;
} layers[LAYERS_MAX];
static int image_count, layer_count;

int begin_image(const char *subpath)
{
    errno = E2BIG;
    if (image_count == IMAGES_MAX)
        return -1;
    images[image_count] = (struct image){subpath, layer_count, 0};
    return image_count++;
}

int add_image_layer(int mount_fd, bool of_snapshot)
{
    if (mount_fd < 0)
        return -1;
    errno = E2BIG;
    if (layer_count == LAYERS_MAX || image_count == 0)
        return -1;
    images[image_count - 1].layer_count++;
    layers[layer_count++] = (struct layer){mount_fd, of_snapshot};
    return 0;
}

/* Attach a layer, and replace its descriptor by one of the directory that has its files. */
static int attach_layer(struct layer *layer, int number, int users)
{
    char path[32];
    snprintf(path, sizeof path, PLACE "/%d", number);
    if (map_ids(layer->fd, users, true) != 0 || make_directory(path) != 0 || attach(layer->fd, AT_FDCWD, path) != 0)
        return -1;
    int top = open(path, O_PATH | O_DIRECTORY | O_CLOEXEC);
    /* A snapshot has the paths of a disk (layer_format.py). Another node may have put links there. */
    layer->fd = open_below(top, layer->of_snapshot ? "0/upper" : ".", O_PATH | O_DIRECTORY);
    return layer->fd < 0 ? -1 : close(top);
}

/* Mount the layers with the same options as mount_overlay() in root.c. Without an upper directory,
 * the kernel requires two lower directories, so empty ones are added below the layers. */
static int mount_layers(const struct image *image, int users)
{
    char options[OPTIONS_MAX];
    struct layer *first = layers + image->first_layer;
    int length = snprintf(options, sizeof options, "xino=on,metacopy=off,%s,lowerdir=",
                          users == -1 ? "userxattr" : "redirect_dir=follow");
    for (int i = 0; i < image->layer_count && length < OPTIONS_MAX; i++) {
        if (attach_layer(&first[i], i, users) != 0)
            return -1;
        length += snprintf(options + length, OPTIONS_MAX - (size_t)length, "/proc/self/fd/%d:", first[i].fd);
    }
    if (length < OPTIONS_MAX)
        length += snprintf(options + length, OPTIONS_MAX - (size_t)length, "%s" PLACE "/empty",
                           image->layer_count == 0 ? PLACE "/none:" : "");
    errno = E2BIG;
    if (length >= OPTIONS_MAX || make_directory(PLACE "/none") != 0 || make_directory(PLACE "/empty") != 0 ||
        make_directory(PLACE "/root") != 0 ||
        mount("image", PLACE "/root", "overlay", MS_RDONLY | MS_NODEV | MS_NOSUID, options) != 0)
        return -1;
    for (int i = 0; i < image->layer_count; i++)
        close(first[i].fd);
    return 0;
}

/* After an error the process ends, so nothing is closed then. */
int open_image(int number, int users)
{
    struct stat status;
    if ((make_directory(PLACE) != 0 && errno != EEXIST) ||
        mount("prism", PLACE, "tmpfs", MS_NOSUID | MS_NODEV, "size=1m,mode=0755") != 0 ||
        mount_layers(&images[number], users) != 0)
        return -1;
    int root = open(PLACE "/root", O_PATH | O_DIRECTORY | O_CLOEXEC);
    /* Symbolic links are resolved inside the image. */
    int part = open_inside(root, images[number].subpath, O_PATH);
    if (part < 0 || fstat(part, &status) != 0)
        return -1;
    errno = ENOTDIR;
    int copy = S_ISDIR(status.st_mode) || S_ISREG(status.st_mode) ? clone_opened(part) : -1;
    if (copy < 0 || close(part) != 0 || close(root) != 0 || umount2(PLACE, MNT_DETACH) != 0)
        return -1;
    return copy;
}
