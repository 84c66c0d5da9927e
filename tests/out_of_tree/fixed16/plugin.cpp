// Makes the method a plug-in: TERSUM_PLUGINS=build/libfixed16.so TERSUM_COMPRESSOR=fixed16
#include "fixed16.hpp"

/// Tersum calls it if TERSUM_PLUGINS names this file's shared library.
extern "C" void tersum_compressors(void (*add)(tersum::CompressorEntry)) {
  add(example::fixed16_entry());
}
