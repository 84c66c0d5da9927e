/* Part of the C interface: a model's values on parameter servers. Include tersum/tersum.h, which
 * says what holds for all functions, and see tersum/parameter_server.hpp for what survives what. */
#pragma once

#include "tersum/c_communicator.h"

#ifdef __cplusplus
extern "C" {
#endif

/* ---- a server ---- */

/** A parameter server in a thread of this process. The program tersum-server is one, too. */
typedef struct tersum_server tersum_server_t;

/** Bytes of a server's address, with its end. */
#define TERSUM_ADDRESS_BYTES 320

/** Starts a server, which needs TERSUM_SECRET. `config` may be NULL. `address`: "host:port", or a
 * host alone for a free port; NULL: this host only. `state`: the file that keeps its values; NULL:
 * none. Free it with tersum_server_destroy(). */
TERSUM_API int tersum_server_create(const tersum_config_t* config, const char* address,
                                    const char* state, tersum_server_t** server);

/** Where it listens, for TERSUM_SERVERS. */
TERSUM_API int tersum_server_address(const tersum_server_t* server,
                                     char address[TERSUM_ADDRESS_BYTES]);

/** Waits until all workers have come and gone, at most `timeout_ms`. *over is 1 then, else 0. */
TERSUM_API int tersum_server_wait(const tersum_server_t* server, int64_t timeout_ms, int* over);

/** Stops a server; NULL is allowed. */
TERSUM_API int tersum_server_destroy(tersum_server_t* server);

/* ---- a worker ---- */

/** A worker's access to the values on all servers. Any thread may use it. */
typedef struct tersum_parameters tersum_parameters_t;

/** Some of a model's values: fp32 in host memory. Start from zeros. */
typedef struct tersum_parameter {
  const char* key;        /**< unique name: "conv1.weight" */
  size_t count;           /**< elements */
  const float* initial;   /**< first values, of which worker 0's count; NULL: zeros */
  const char* compressor; /**< of what is pushed: "qint:bits=4+ef"; NULL: as the settings say */
} tersum_parameter_t;

/** Any staleness: workers never wait for each other. */
#define TERSUM_ANY_STALENESS UINT64_MAX

/** How the servers work. Start from TERSUM_PARAMETER_OPTIONS_INIT. All workers give the same. */
typedef struct tersum_parameter_options {
  size_t size;           /**< sizeof(tersum_parameter_options_t) */
  const char* optimizer; /**< "sgd:lr=0.1,momentum=0.9", "adam:lr=0.001" or "add"; NULL: "sgd" */
  uint64_t staleness;    /**< pushes that a worker may be ahead; 0: bulk-synchronous */
  const char* pull_compressor; /**< of what is pulled: "qint:bits=4"; NULL: none */
} tersum_parameter_options_t;

#define TERSUM_PARAMETER_OPTIONS_INIT \
  { sizeof(tersum_parameter_options_t), NULL, 0, NULL }

/** Connects with the servers of TERSUM_SERVERS as one worker. With `comm`, each of its ranks has a
 * server instead, and all must call this; `config` must be NULL then. Both and `options` may be
 * NULL. Free it with tersum_parameters_destroy(). */
TERSUM_API int tersum_parameters_create(const tersum_config_t* config, tersum_comm_t* comm,
                                        const tersum_parameter_t* parameters,
                                        size_t parameter_count,
                                        const tersum_parameter_options_t* options,
                                        tersum_parameters_t** handle);

/** Hands the gradient of a parameter over, as many elements as it has. The memory is free
 * afterwards. `rate` is a factor of the learning rate: 1, but for schedules. */
TERSUM_API int tersum_parameters_push(tersum_parameters_t* handle, size_t parameter,
                                      const float* gradient, double rate);

/** Takes the place of a push if this worker has no gradient for the parameter in this step. */
TERSUM_API int tersum_parameters_skip(tersum_parameters_t* handle, size_t parameter);

/** Brings the values of a parameter. `work` may be NULL: then it waits for them. Otherwise free
 * *work with tersum_work_free(). */
TERSUM_API int tersum_parameters_pull(tersum_parameters_t* handle, size_t parameter, float* values,
                                      tersum_work_t** work);

/** Steps that are in the values that were pulled last. */
TERSUM_API int tersum_parameters_version(tersum_parameters_t* handle, size_t parameter,
                                         uint64_t* version);

/** How many pushes this worker was ahead of the slowest one then. */
TERSUM_API int tersum_parameters_lead(tersum_parameters_t* handle, size_t parameter,
                                      uint64_t* lead);

/** Waits until the servers have all that was pushed. */
TERSUM_API int tersum_parameters_flush(tersum_parameters_t* handle);

/** Says that the program has failed: the servers will not take this worker's end for that of the job. */
TERSUM_API int tersum_parameters_abandon(tersum_parameters_t* handle);

/** Waits likewise, says good-bye and frees; NULL is allowed. */
TERSUM_API int tersum_parameters_destroy(tersum_parameters_t* handle);

#ifdef __cplusplus
}
#endif
