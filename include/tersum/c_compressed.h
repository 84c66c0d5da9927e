/* Tersum's C interface: all-gathers and messages that travel compressed. Conventions: tersum.h.
 *
 * tersum_all_gather(), tersum_send(), tersum_receive() and tersum_send_receive() take a spec in
 * tersum_call_options_t::compressor. CallOptions::compressor in tersum/communicator.hpp has the
 * rules. */
#pragma once

#include "tersum/c_base.h"

#ifdef __cplusplus
extern "C" {
#endif

/** The bytes in which `count` elements travel to one rank under the spec `compressor`. For methods
 * whose size depends on the values it is the upper bound; tersum_comm_sent_bytes() has what was
 * sent. TERSUM_INVALID_ARGUMENT for a spec or dtype that such a call would refuse. */
TERSUM_API int tersum_compressed_bytes(const char* compressor, size_t count, tersum_dtype_t dtype,
                                       size_t* bytes);

#ifdef __cplusplus
}
#endif
