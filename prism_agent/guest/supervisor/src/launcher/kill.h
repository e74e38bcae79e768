/* Runs on the host: kills all processes of a sandbox except for its PID 1.
 *
 *   prism-supervisor kill PID_NAMESPACE
 *
 * It sends the signal from inside the PID namespace, where nothing outside can be reached. */
#ifndef PRISM_KILL_H
#define PRISM_KILL_H

int kill_programs(int argc, char **argv);

#endif
