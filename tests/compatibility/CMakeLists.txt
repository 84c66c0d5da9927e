# The programs that open the stored state of earlier releases, against today's shared library.
if(TERSUM_SANITIZE OR NOT TERSUM_TOOLS)
  return()  # Python would have to load the sanitizer first
endif()
foreach(program biases checkpoints model_sync)
  add_executable(compatibility_${program} programs/${program}.cpp)
  target_link_libraries(compatibility_${program} PRIVATE tersum)
  # Without this tree's warnings: an old program need not name the members that a struct has gained.
  target_compile_options(compatibility_${program} PRIVATE -O0 -ffp-contract=off)
endforeach()
