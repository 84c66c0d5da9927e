/* Tersum's C interface (C99). Everything is in the headers below; include this one.
 *
 * Errors: a function returns TERSUM_OK (0) or a code. tersum_last_error() has the text for this
 * thread. No function throws, exits or prints. A NULL handle or output pointer is
 * TERSUM_INVALID_ARGUMENT, unless the function says what NULL means. A function that fails leaves
 * its outputs unchanged, unless it says otherwise.
 *
 * Memory: the caller owns every handle and gives it back once, with the function that is named
 * where the handle is made. Texts are UTF-8, end with a zero and are copied. Counts are elements,
 * sizes are bytes. A struct's field `size` must be its sizeof, which the _INIT macros set.
 *
 *   tersum_comm_t* comm;
 *   if (tersum_connect(NULL, &comm) != TERSUM_OK) { fputs(tersum_last_error(), stderr); return 1; }
 *   tersum_all_reduce(comm, x, x, count, TERSUM_FLOAT32, TERSUM_AVERAGE, NULL, NULL);
 *   tersum_comm_destroy(comm);
 */
#pragma once

#include "tersum/c_base.h"
#include "tersum/c_communicator.h"
#include "tersum/c_compressed.h"
#include "tersum/c_elastic.h"
#include "tersum/c_exchange.h"
#include "tersum/c_named.h"
#include "tersum/c_parameters.h"
#include "tersum/c_steps.h"
#include "tersum/c_streams.h"
#include "tersum/c_sync.h"
#include "tersum/exchange/c_fetch.h"
#include "tersum/exchange/c_gradient.h"
#include "tersum/exchange/c_memory.h"
#include "tersum/exchange/c_sizes.h"
#include "tersum/exchange/c_state.h"
#include "tersum/exchange/c_waiting.h"
