# Finds a g++ for the host's part of the CUDA sources. nvcc refuses one that is newer than itself: CUDA 13.0 takes up to 15.
# No side effects: tests/scripts runs it as a script.

# tersum_cuda_host_compiler(<out> <nvcc> <compiler>): <compiler> if nvcc takes it, or else the newest g++-N in PATH that it
# takes. <out> is empty if there is none.
function(tersum_cuda_host_compiler out nvcc compiler)
  foreach(candidate ${compiler} g++-15 g++-14 g++-13 g++-12)
    unset(path)
    find_program(path ${candidate} NO_CACHE)
    if(path)
      execute_process(COMMAND ${nvcc} -ccbin ${path} -E -x cu /dev/null RESULT_VARIABLE status OUTPUT_QUIET ERROR_QUIET)
      if(status EQUAL 0)
        set(${out} ${path} PARENT_SCOPE)
        return()
      endif()
    endif()
  endforeach()
  set(${out} "" PARENT_SCOPE)
endfunction()
